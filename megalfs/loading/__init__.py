"""`megalfs.load`: safetensors files into tensors on a device, with every byte verified. Read `ring.py` first.

`files.py` finds a model's files and their manifests, and reads verified chunks. `blocks.py` cuts the wanted tensors
into blocks, and `ring.py` moves those to the device. `load.py` is the door, and `live.py` fills a model in place.
`for_vllm.py` is the plugin.
"""
