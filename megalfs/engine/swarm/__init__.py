"""The connections to peers, and the driver that performs what the scheduler decides."""
