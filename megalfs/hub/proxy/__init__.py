"""A local proxy for the Hugging Face Hub. The Hub's unmodified clients get their models from the swarm."""
