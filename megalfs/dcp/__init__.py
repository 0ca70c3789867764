"""Storage for `torch.distributed.checkpoint` on the machines of a cluster, with no shared file system.

    dcp.save(state, storage_writer=megalfs.dcp.Writer("run7", copies=2))
    dcp.load(state, storage_reader=megalfs.dcp.Reader("run7"))

It needs torch, which megalfs does not install.

Read `writer.py` first, and then `reader.py`. Both leave the copies and commits to `megalfs/stored/`.
"""

from megalfs.dcp.reader import Reader
from megalfs.dcp.writer import Writer

__all__ = ["Reader", "Writer"]
