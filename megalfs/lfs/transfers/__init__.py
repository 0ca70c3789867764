"""The downloads and uploads that a node performs for git-lfs agents.

A transfer is one object that an agent wants downloaded or uploaded. Read `downloads.py` first.

Limits:

- A batch has at most 1,000 objects, whatever `lfs.transfer.batchSize` says.
- A download uses the server's own transfer agent only after all other sources have failed. `megalfs pull` never
  uses it. Use `git lfs pull`.
- Of two simultaneous pushes from one clone, one may report an object as missing that only the server has. Repeat
  it.
- A push whose messages go to a plain file says who can read only through the `pre-push` hook that megalfs has
  extended. Use a pipe or `>>`.
- A killed push can leave broken symlinks in `.git/lfs/objects`. git-lfs treats them as missing objects.
"""
