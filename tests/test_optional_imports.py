"""Commands and nodes load mango, the registry and the bridges only when they are used."""

import re
import subprocess
import sys

PROGRAM = """
import sys, megalfs.cli.main, megalfs.git.helpers.service, megalfs.git.helpers.direct
megalfs.cli.main.make_parser()
print(*sys.modules)
"""
OPTIONAL = (
    r"megalfs\.(?!cli).*\.(mango|ethereum|ipfs|json_rpc|bitcoin|registry|social|bridge|notices|pack|rlp)\b"
)


def test_optional_parts_are_not_imported() -> None:
    loaded = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split()
    assert "megalfs.git.helpers.service" in loaded
    assert [name for name in loaded if re.match(OPTIONAL, name)] == []
