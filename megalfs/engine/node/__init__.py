"""The running node: its port, its answers to peers, and its services."""
