"""Adds and reads files through the RPC API of the user's IPFS node (kubo). That node verifies blocks by their CIDs."""

import http.client
import itertools
import re
import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from megalfs.engine.net import reach
from megalfs.engine.net.web.http import READ_BYTES, HttpConnection, check_status, parse_url
from megalfs.errors import IntegrityError, NotFoundError, RemoteProtocolError, TemporaryError

SILENCE_S_MAX = 30.0  # kubo searches for an unknown CID for ever
ANSWER_BYTES_MAX = 1 << 16


class IpfsNode:
    """All methods block, and raise MegalfsError if the node fails."""

    def __init__(self, url: str, proxies: Mapping[str, str]) -> None:
        self._url, self._proxies = url.rstrip("/"), proxies
        self._name = f"the IPFS node at {parse_url(url).netloc}"
        reach.name([url])

    def add(self, path: Path) -> str:
        """Stores and pins a file. Returns its CID."""
        boundary = secrets.token_hex(16)
        head = f'--{boundary}\r\nContent-Disposition: form-data; name="file"\r\n\r\n'.encode()
        tail = f"\r\n--{boundary}--\r\n".encode()
        headers = {
            "Content-Type": f"multipart/form-data; boundary={boundary}",
            "Content-Length": str(len(head) + path.stat().st_size + len(tail)),
        }
        with path.open("rb") as file:
            body = itertools.chain([head], iter(lambda: file.read(READ_BYTES), b""), [tail])
            answer = b"".join(self._post("add?cid-version=1&quieter=true", headers=headers, body=body))
        found = re.search(rb'"Hash": ?"(\w+)"', answer)
        if found is None:
            raise RemoteProtocolError(f"{self._name} did not store the file")
        return found[1].decode()

    def get(self, cid: str, path: Path, *, size: int, bytes_max: int) -> None:
        """Writes a file to `path`. Its `size` is 0 if it is unknown."""
        with path.open("wb") as file:
            file.writelines(self._post(f"cat?arg={quote(cid)}", headers={}, bytes_max=size or bytes_max))
            self._check_whole(file.tell(), size)

    def pin(self, cid: str) -> None:
        """Makes the node keep a file."""
        b"".join(self._post(f"pin/add?arg={quote(cid)}", headers={}))

    def _check_whole(self, received: int, size: int) -> None:
        """kubo reports a failure after the status 200 only in a trailer, which `http.client` drops."""
        if received < size:
            raise TemporaryError(f"{self._name} sent only {received} of {size} bytes")

    def _post(
        self,
        command: str,
        *,
        headers: Mapping[str, str],
        body: Iterable[bytes] | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> Iterator[bytes]:
        url, size = f"{self._url}/api/v0/{command}", 0
        with closing(
            HttpConnection(parse_url(url), proxies=self._proxies, timeout_s=SILENCE_S_MAX)
        ) as connection:
            response = connection.request("POST", url, headers=headers, body=body)
            try:
                if response.status == 500:  # kubo's status for every command that fails
                    said = re.search(r'"Message": ?"(.*?)",', response.read(1000).decode(errors="replace"))
                    raise NotFoundError(f"{self._name} reports: {said[1] if said else 'error'}")
                check_status(response.status, self._name)
                while block := response.read(READ_BYTES):
                    size += len(block)
                    if size > bytes_max:
                        raise IntegrityError(f"it has more than {bytes_max} bytes")
                    yield block
                announced = response.headers.get("X-Content-Length", "")
                if command.startswith("cat?") and announced.isdecimal():
                    self._check_whole(size, int(announced))
            except (OSError, http.client.HTTPException) as error:
                raise TemporaryError(f"{self._name} stopped in the middle of its answer") from error
