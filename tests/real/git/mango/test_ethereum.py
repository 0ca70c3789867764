"""Our contract and encodings, compared with Vyper, eth-account, eth-abi and rlp."""

from __future__ import annotations

import ast
import json
import subprocess
from random import Random

from processes import REPOSITORY
from real.parts import ETHEREUM_TOOLS, need

from megalfs.git.mango.core import rlp
from megalfs.git.mango.core.ethereum import (
    EthereumTransaction,
    address_of,
    decode_string,
    encode_call,
    keccak256,
)
from megalfs.git.mango.core.snapshots import encode_object

ORACLE = """
import sys, rlp, eth_abi
from eth_account import Account
from eth_utils import keccak
print([eval(line) for line in sys.stdin])
"""


def test_the_packaged_contract_matches_its_source() -> None:
    directory = REPOSITORY / "megalfs" / "git" / "mango"
    command = [need(ETHEREUM_TOOLS) / "vyper", "--no-bytecode-metadata", "-f", "bytecode,abi", "mango.vy"]
    code, abi = subprocess.check_output(command, cwd=directory, text=True).splitlines()
    assert code == (directory / "mango.bin").read_text().strip()
    assert json.loads(abi) == json.loads((directory / "mango.abi.json").read_text())


def test_encodings_equal_those_of_the_usual_libraries() -> None:
    rng = Random(1)
    ours: dict[str, object] = {}
    for size in (0, 1, 1, 1, 31, 32, 33, 54, 55, 56, 134, 135, 136, 137, 255, 256, 272, 3000):
        content, secret, text = rng.randbytes(size), rng.randbytes(32), "".join(rng.choices("aü", k=size))
        ours[f"keccak({content})"] = keccak256(content)
        ours[f"rlp.encode([b'blob', b'{size}', {content}])"] = encode_object("blob", content)
        nested = [content, [[], [content]]]
        ours[f"rlp.encode({nested})"] = rlp.encode(nested)
        assert rlp.decode(rlp.encode(nested)) == nested
        ours[f"Account.from_key({secret}).address"] = address_of(secret)
        fields = {"nonce": size, "gas": rng.getrandbits(22), "to": address_of(secret) if size % 2 else ""}
        chain, price = rng.choice([1, 31337, 11155111]), rng.getrandbits(40)
        for tip, prices in (
            (None, {"gasPrice": price}),
            (size, {"maxFeePerGas": price, "maxPriorityFeePerGas": size}),
        ):
            made = EthereumTransaction(chain=chain, gas_price=price, tip=tip, calldata=content, **fields)
            given = fields | prices | {"chainId": chain, "data": content, "value": 0}
            ours[f"bytes(Account.sign_transaction({given}, {secret}).raw_transaction)"] = made.signed(secret)
        kinds, values = (
            ["(string,string,string)[]", "string", "uint256"],
            [[(text, "", "b")] * (size % 4), text, size],
        )
        ours[f"eth_abi.encode({kinds}, {values})"] = encode_call("f", *values)[4:]
        assert decode_string(encode_call("f", text)[4:]) == text
    python = need(ETHEREUM_TOOLS) / "python"
    theirs = subprocess.check_output([python, "-X", "utf8", "-c", ORACLE], input="\n".join(ours).encode())
    assert dict(zip(ours, ast.literal_eval(theirs.decode()), strict=True)) == ours
