"""The pure decisions of `keep`, of roll-outs and of the fleet."""
