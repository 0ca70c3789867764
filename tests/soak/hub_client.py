"""Runs calls of huggingface_hub, one for each line of JSON. Each call has a forked process, which saves the imports."""

import json
import os
import sys
import traceback

from huggingface_hub import constants, file_download, scan_cache_dir, snapshot_download


def download(*, has_xet, **arguments):
    constants.HF_HUB_DISABLE_XET = not has_xet
    if os.environ["HF_HUB_DISABLE_SYMLINKS"] == "1":  # old clients do not know the variable
        file_download.are_symlinks_supported = lambda *_: False
    return snapshot_download(**arguments)


def remove(*, name, is_prune):
    """As `hf cache rm` or `hf cache prune`."""
    cache = scan_cache_dir()
    revisions = [each for repo in cache.repos if repo.repo_id == name for each in repo.revisions]
    cache.delete_revisions(
        *(each.commit_hash for each in revisions if not (is_prune and each.refs))
    ).execute()


def warnings():
    return list(map(str, scan_cache_dir().warnings))


if __name__ == "__main__":
    for line in sys.stdin:
        if os.fork() == 0:
            name, arguments = json.loads(line)
            try:
                answer = {"result": globals()[name](**arguments)}
            except Exception:  # noqa: BLE001 - the caller reports it
                answer = {"error": traceback.format_exc(limit=0)}
            print(json.dumps(answer), flush=True)
            os._exit(0)
        os.wait()
