"""A root: its index, its records, and who may read each blob."""
