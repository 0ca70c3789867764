"""Addresses, listings, the manifests of registries, and the leases of a cluster."""
