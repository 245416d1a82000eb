"""The stored form of a fenced object. `src/lease/fenced_object/layout.rs` of the library defines it."""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass, field

MAGIC = b"leasehold-fenced-object "
TOKEN_MAX = 2**64 - 1
_REPLACED_MAX = 16
_FORMAT = re.compile(MAGIC + rb"(\d{1,9}) ")
_HEADER = re.compile(
    MAGIC + rb"1 token=(?P<token>0|[1-9]\d{0,19}) write=(?P<id>[0-9a-f]{16}) bytes=(?P<bytes>none|0|[1-9]\d{0,19})"
    rb" replaced=(?P<replaced>[0-9a-f]{16}(,[0-9a-f]{16}){0,%d})?\n" % (_REPLACED_MAX - 1)
)


@dataclass(frozen=True)
class Revision:
    """What one write or one opening stores."""

    token: int
    content: bytes | None
    replaced: tuple[str, ...] = ()
    """The ids of the revisions that the latest openings have replaced, the newest first."""
    id: str = field(default_factory=lambda: secrets.token_hex(8))

    def after_opening(self, token: int) -> Revision:
        return Revision(token, self.content, (self.id, *self.replaced)[:_REPLACED_MAX])

    def after_write(self, content: bytes) -> Revision:
        return Revision(self.token, content, self.replaced)

    def encode(self) -> bytes:
        length = "none" if self.content is None else len(self.content)
        header = f"1 token={self.token:d} write={self.id} bytes={length} replaced={','.join(self.replaced)}\n"
        return MAGIC + header.encode() + (self.content or b"")

    @staticmethod
    def decode(body: bytes) -> Revision:
        """Raises a `ValueError` that describes the damage."""
        version = _FORMAT.match(body)
        if version and int(version[1]) != 1:
            raise ValueError(f"its format is version {int(version[1])}, but this program supports version 1")

        header = _HEADER.match(body)
        if header is None or int(header["token"]) > TOKEN_MAX:
            raise ValueError("its first line is damaged")

        content = body[header.end() :]
        is_written = header["bytes"] != b"none"
        if len(content) != (int(header["bytes"]) if is_written else 0):
            raise ValueError("its length does not match its first line")

        replaced = tuple(header["replaced"].decode().split(",")) if header["replaced"] else ()
        return Revision(int(header["token"]), content if is_written else None, replaced, header["id"].decode())
