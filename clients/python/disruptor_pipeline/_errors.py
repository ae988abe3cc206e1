"""The errors that programs get."""

import json
from collections.abc import Sequence
from http import HTTPStatus


class ServiceError(Exception):
    """A refusal by the server, or a failure of the connection. Match on `code`."""

    reason: str | None = None
    """Why the session has closed: `left`, `expired`, `overflow`, `lost` or `unknown`."""
    missed: int | None = None
    """The number of messages that the closed session didn't get, if the service can tell."""
    known: Sequence[str] = ()
    """The valid names, if the request has used another one."""

    def __init__(self, status: int, code: str, detail: str, hint: str | None = None) -> None:
        """Describe an error. Its status is as in HTTP, or 0 if no server has responded."""
        super().__init__(status, code, detail, hint)
        self.status, self.code, self.detail, self.help = status, code, detail, hint

    def __str__(self) -> str:
        return f"{self.detail}; {self.help}" if self.help else self.detail


class ForeignResponseError(ServiceError):
    """A response that no server of ours has written, such as the error page of a proxy."""


def is_refusal(error: ServiceError) -> bool:
    """Return whether another attempt would get the same response."""
    is_temporary = error.status in {0, HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
    return not is_temporary and error.status < HTTPStatus.INTERNAL_SERVER_ERROR


def problem(payload: bytes | bytearray, status: int = 0) -> ServiceError:
    """Return the error that a server has described."""
    try:
        fields = json.loads(payload)
        error = ServiceError(int(fields["status"]), fields["code"], fields["detail"], fields.get("help"))
        error.known = fields.get("known", ())
    except (ValueError, LookupError, TypeError):
        detail = f"a proxy or another program responds with the status {status}"
        return ForeignResponseError(status, "unknown", detail, "check the URL, and any proxy in between")
    return error


def unreachable(
    server: str, cause: str, hint: str = "check the URL, and that the server runs"
) -> ServiceError:
    return ServiceError(0, "unreachable", f"no connection to {server}: {cause}", hint)


def in_doubt(cause: ServiceError) -> ServiceError:
    hint = "query the service to learn whether it has applied the call"
    return ServiceError(504, "outcome_unknown", f"the call may have been applied: {cause.detail}", hint)


def closed(reason: str, missed: int | None = None) -> ServiceError:
    error = ServiceError(410, "session_closed", f"the session has closed: {reason}", "open a new session")
    error.reason = reason
    error.missed = missed
    return error


def not_resumed() -> ServiceError:
    detail = "the session can't be resumed: the token may only query, or the service has no sessions now"
    error = ServiceError(410, "session_closed", detail, "check the token's role, and open a new session")
    error.reason = "unknown"
    return error
