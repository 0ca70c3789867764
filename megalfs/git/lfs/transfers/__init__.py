"""The downloads and uploads that a node performs for git-lfs agents."""
