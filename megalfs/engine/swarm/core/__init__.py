"""The swarm scheduler. It takes events, and returns what to request, send and announce."""
