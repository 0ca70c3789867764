"""Connections between nodes by key: TLS, QUIC, sessions and lanes."""
