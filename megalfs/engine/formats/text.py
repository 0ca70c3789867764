"""Text files as editors and shells save them."""

import codecs


def decode_text(content: bytes) -> str:
    """Decodes UTF-8, or UTF-16 with a byte order mark. Drops the mark, and turns CRLF into LF.

    Raises:
        UnicodeDecodeError: it has another encoding.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig").replace("\r\n", "\n")
