"""Pulls of many small files, which travel in bulk and without a swarm."""
