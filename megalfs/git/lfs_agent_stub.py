"""The program that git-lfs starts. Users' git configurations contain its path, so it must not move.

The code is in lfs_agent.py, since Python caches bytecode only for imported modules. That module is loaded from this
directory, without importing the package.
"""

import sys

sys.path.insert(0, __file__.rpartition("/")[0] or ".")
__import__("lfs_agent").main()
