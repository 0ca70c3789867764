"""`send` and `receive`: one transfer between two machines whose users share a short code."""
