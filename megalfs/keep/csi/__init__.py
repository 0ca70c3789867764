"""Kept models as Kubernetes volumes: a node plugin of the Container Storage Interface (CSI)."""
