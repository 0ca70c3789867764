"""The engine: chunks, publishing, the swarm and pulls. It imports no integration."""
