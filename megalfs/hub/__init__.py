"""The Hugging Face Hub: its caches, `hf://`, and a proxy for its clients."""
