"""Clients of web servers: HTTP, origins and buckets."""
