"""`mango://`: a git remote with its refs in an Ethereum contract and its objects in IPFS or megalfs.

The contract holds the refs of a repository and its snapshots. A snapshot lists the git objects of a push. Read
`core/` first. `remotes/mango_helper.py` is the program that git starts.
"""
