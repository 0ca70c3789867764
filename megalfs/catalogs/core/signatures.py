"""Removes a cloud's signature from a URL's query. A new signature names the same file.

The parameters are those that botocore, google-cloud-storage and azure-storage-blob write, and those of CloudFront's
guide. A kind counts only with its marks, since `se` or `Expires` may mean anything on another server.
"""

_V4 = ("algorithm", "credential", "date", "expires", "signedheaders", "signature")
_TOKENS = ("x-amz-security-token", "x-amz-s3session-token", "x-amz-content-sha256", "x-amz-region-set")
_AZURE = (
    "sp", "st", "se", "sr", "si", "sip", "spr", "sv", "srt", "ss", "sdd", "ses", "srh", "srq",
    "skoid", "sktid", "skt", "ske", "sks", "skv", "skdutid", "sduoid", "saoid", "suoid", "scid",
)  # fmt: skip
_KINDS = (  # the marks, and the other parameters
    ({"x-amz-signature"}, (*(f"x-amz-{each}" for each in _V4), *_TOKENS)),
    ({"x-goog-signature"}, tuple(f"x-goog-{each}" for each in _V4)),
    ({"signature", "awsaccesskeyid"}, ("expires", *_TOKENS)),
    ({"signature", "googleaccessid"}, ("expires",)),
    ({"signature", "key-pair-id"}, ("expires", "policy", "hash-algorithm")),
    ({"sig", "sv"}, _AZURE),
)


def unsigned(query: str) -> str:
    """The other parameters, in their order."""
    pairs = [(each.partition("=")[0].lower(), each) for each in query.split("&")]
    names = {name for name, _ in pairs}
    signing = {name for marks, others in _KINDS if marks <= names for name in (*marks, *others)}
    return "&".join(each for name, each in pairs if name not in signing)
