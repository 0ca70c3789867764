"""A pull, from TARGET to the file in its place."""
