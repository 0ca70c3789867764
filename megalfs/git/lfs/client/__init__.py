"""The client of git-lfs servers: batches, logins and links."""
