"""Moves the bytes of tensors between devices and this process's memory. Read `device.py` first.

Only `device.py` knows about GPUs. Memory of the host is always an array of numpy, so the rest works
with tensors on the CPU too, and with numpy alone.

`staging.py` keeps the buffer into which a trainer's tensors are copied. `values.py` reads tensors of either library.
"""
