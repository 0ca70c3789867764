"""The caches and directories that the Hub's clients write."""
