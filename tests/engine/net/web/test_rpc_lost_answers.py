"""An Ethereum node's answer breaks off: the error names the transaction, and hides the API key in the URL."""

import json

import pytest

from megalfs.engine.net.web.http import HttpClient, Reply
from megalfs.engine.net.web.json_rpc import JsonRpc, RpcError
from megalfs.errors import TemporaryError
from megalfs.forge.mango.ethereum_rpc import EthereumNode


@pytest.fixture
def error(monkeypatch: pytest.MonkeyPatch) -> TemporaryError:
    def send(_client: HttpClient, _method: str, url: str, body: bytes, **_: object) -> Reply:
        method = json.loads(body)["method"]
        if method == "eth_sendRawTransaction":
            raise TemporaryError(f"{url} stopped in the middle of its answer")
        result = {} if method == "eth_getBlockByNumber" else "0x1"
        return Reply(200, {}, json.dumps({"id": 0, "result": result}).encode(), url)

    monkeypatch.setattr(HttpClient, "send", send)
    node = EthereumNode("http://127.0.0.1:1/v3/API-KEY", {}, fee_wei_max=1, say=print)
    with pytest.raises(TemporaryError) as raised:
        node.transact(b"\1" * 32, "", b"")
    return raised.value


def test_the_error_hides_the_api_key(error: TemporaryError) -> None:
    assert str(error) == "the Ethereum node at 127.0.0.1:1 stopped in the middle of its answer"


def test_the_hint_names_the_transaction(error: TemporaryError) -> None:
    assert "the transaction 0x" in error.line
    assert "may still be mined" in error.line


@pytest.mark.parametrize(
    ("status", "page"), [(429, b'{"code":-32007,"message":"slow down"}'), (200, b"<html>"), (404, b"")]
)
def test_an_error_page_does_not_end_the_wait(
    monkeypatch: pytest.MonkeyPatch, status: int, page: bytes
) -> None:
    pages = [page]
    results = {"eth_getBlockByNumber": {}, "eth_getTransactionReceipt": {"status": "0x1", "gasUsed": "0x7"}}

    def send(_client: HttpClient, _method: str, url: str, body: bytes, **_: object) -> Reply:
        method = json.loads(body)["method"]
        if method == "eth_getTransactionReceipt" and pages:
            return Reply(status, {}, pages.pop(), url)
        return Reply(200, {}, json.dumps({"id": 0, "result": results.get(method, "0x1")}).encode(), url)

    monkeypatch.setattr(HttpClient, "send", send)
    node = EthereumNode("http://127.0.0.1:1", {}, fee_wei_max=1, say=print)
    assert node.transact(b"\1" * 32, "", b"").gas == 7


TOO_MANY = {"id": None, "error": {"code": -32014, "message": "too many RPC calls in batch request"}}


@pytest.mark.parametrize(("status", "refusal"), [(200, TOO_MANY), (200, [TOO_MANY]), (413, ""), (200, [])])
def test_calls_go_singly_after_a_refused_batch(monkeypatch: pytest.MonkeyPatch, status: int, refusal) -> None:
    """mainnet.optimism.io takes 10 calls a batch (issue 340 of ethereum-optimism/docs)."""
    batches = []

    def send(_client: HttpClient, _method: str, url: str, body: bytes, **_: object) -> Reply:
        if isinstance(call := json.loads(body), list):
            batches.append(len(call))
            return Reply(status, {}, json.dumps(refusal).encode(), url)
        answer = {"result": call["params"][0]} if call["params"] else {"error": {"message": "reverted"}}
        return Reply(200, {}, json.dumps({"id": call["id"], **answer}).encode(), url)

    monkeypatch.setattr(HttpClient, "send", send)
    rpc = JsonRpc("Ethereum", "http://127.0.0.1:1", {})
    with pytest.raises(RpcError, match="reverted"):
        rpc.call_each(int, "eth_call", [[1], []])
    assert rpc.call_each(int, "eth_call", [[number] for number in range(120)]) == list(range(120))
    assert batches == [2, 50]
