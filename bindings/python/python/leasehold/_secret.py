"""`Secret` and `Ticket`. Only `reveal` returns their texts, so that they reach no log and no traceback."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import datetime, timedelta, timezone
from typing import Literal

from . import _native
from ._arguments import Duration, address_list, expanded_path, seconds
from ._errors import Rejected
from ._file_calls import outside_loop

_TICKET_BYTES_MAX = 64 * 1024


class Secret:
    """The secret of a cluster. It encrypts all connections, and gives the rights of a member under any name.

    `text` is what `leasehold secret` has printed. While one secret replaces another, it has both, separated by a comma:
    the first one is used, and all are accepted. Raises `Rejected` for a text that was not generated, such as a
    password.

    Only `reveal` returns the text of a secret or a ticket; no `repr`, error or log message contains it. Give clients a
    ticket instead of the secret:

        secret = leasehold.Secret.generate()
        ticket = secret.ticket("backup", role="client", agents="app:7100", valid_for=timedelta(days=90))
        client = leasehold.connect(ticket=ticket.reveal())

    `Tls` has certificates, the strict alternative.
    """

    __slots__ = ("_path", "_text")

    def __init__(self, text: str) -> None:
        self._text = _checked_text(text, "secret")
        self._path: str | None = None
        _native.read_secret(self)

    @classmethod
    def generate(cls) -> Secret:
        """A new secret."""
        return cls(_native.generate_secret())

    @classmethod
    def from_file(cls, path: str | os.PathLike[str]) -> Secret:
        """The secret in this file. Agents and clients read it again when it changes."""
        secret = cls.__new__(cls)
        secret._text, secret._path = "", expanded_path(path)
        _native.read_secret(secret)
        return secret

    def reveal(self) -> str:
        """The text. Keep it like a password."""
        return _native.read_secret(self)

    def ticket(
        self,
        name: str,
        *,
        role: Literal["client", "reader"] = "client",
        agents: str | Iterable[str] = (),
        valid_for: Duration = timedelta(days=365),
        cluster_name: str | None = None,
        lan: bool = False,
    ) -> Ticket:
        """A ticket for a client with this name.

        - `role`: a client acquires and revokes leases. A reader only reads.
        - `agents`: the addresses that the ticket contains. Without them, `connect` needs them.
        - `valid_for`: after how many seconds the ticket expires. Only a new secret ends it earlier.
        - `cluster_name`: the client connects only to agents that have this one.
        - `lan`: the client finds the agents on its LAN, with mDNS.
        """
        addresses, valid_seconds = address_list(agents), seconds(valid_for) or 0.0
        return Ticket(_native.issue_ticket(self, name, role, addresses, valid_seconds, cluster_name, lan))

    def __repr__(self) -> str:
        return "<Secret>" if self._path is None else f"<Secret in {self._path!r}>"


class Ticket:
    """All that a client needs to connect, with less power than the secret. Made by `Secret.ticket`.

    `text` is what `reveal` has returned, or what `leasehold ticket` has printed. Raises `Rejected` if it is no ticket.
    """

    __slots__ = ("_path", "_text", "agents", "cluster_name", "expires", "lan", "name", "role")

    name: str
    """The only name under which the client can connect."""
    role: str
    """`"client"` or `"reader"`."""
    agents: list[str]
    """The addresses of agents."""
    cluster_name: str | None
    """The cluster name that the agents must have."""
    lan: bool
    """Whether the client finds the agents on its LAN."""
    expires: datetime

    def __init__(self, text: str) -> None:
        self._text = _checked_text(text, "ticket").strip()
        self._path: str | None = None
        self.name, self.role, self.agents, self.cluster_name, expires, self.lan = _native.read_ticket(self)
        self.expires = datetime.fromtimestamp(expires, timezone.utc)

    @classmethod
    @outside_loop
    def from_file(cls, path: str | os.PathLike[str]) -> Ticket:
        """The ticket in this file. A client reads it again every 10 s, so it can be renewed without a restart."""
        path = expanded_path(path)
        try:
            with open(path, "rb") as file:
                ticket = cls(file.read(_TICKET_BYTES_MAX).decode("utf-8-sig", "replace"))
        except OSError as error:
            raise Rejected(f"can't read the ticket in {path!r}: {error.strerror}; check the path") from None
        # A pipe can be read only once.
        if os.path.isfile(path):
            ticket._path = path
        return ticket

    def reveal(self) -> str:
        """The text. Keep it like a password."""
        return self._text

    def __repr__(self) -> str:
        return f"<Ticket of the {self.role} {self.name!r}>"


def _checked_text(text: object, what: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"a {what} must be a str, not {type(text).__name__}; for a file, use {what}_file")
    return text


def given_secret(secret: str | Secret | None, file: str | os.PathLike[str] | None) -> Secret | None:
    """The secret of the arguments `secret` and `secret_file`."""
    if file is None:
        return secret if secret is None or isinstance(secret, Secret) else Secret(secret)
    if secret is not None:
        raise Rejected("there are both secret and secret_file; give only one of them")
    return Secret.from_file(file)


def given_ticket(ticket: str | Ticket | None, file: str | os.PathLike[str] | None) -> Ticket | None:
    """The ticket of the arguments `ticket` and `ticket_file`."""
    if file is None:
        return ticket if ticket is None or isinstance(ticket, Ticket) else Ticket(ticket)
    if ticket is not None:
        raise Rejected("there are both ticket and ticket_file; give only one of them")
    return Ticket.from_file(file)
