"""Pulls of `hf://` targets, and of single tensors."""
