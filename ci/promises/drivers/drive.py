"""Uses each part of the Python client with the mailroom, and prints what it has seen as JSON.

It stands for a user's program. Releases have recorded its output in `ci/released`, so it must give the same
results without being changed. The only argument is a JSON object with URLs and credentials.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable
from typing import Any

from disruptor_pipeline import Connection, Message, Replied, ServiceError

GIVEN = json.loads(sys.argv[1])
RETRY_SECONDS = 3600
CALLS_IN_FLIGHT = 20

Mailroom = Connection[Any, Any, Any]
seen: dict[str, object] = {}


def tell(text: str, to: int | None = None) -> object:
    """Return the command that sends a message."""
    return {"tell": {"to": to, "text": text}}


def connect(token: str, service: str = "mailroom") -> Mailroom:
    """Connect without the relay."""
    return Connection([GIVEN["url"]], service, token=token, retry_for_seconds=RETRY_SECONDS, tls=None)


async def error_of(request: Awaitable[object]) -> object:
    """Return what a program may rely on in the error of a request."""
    try:
        await request
    except ServiceError as error:
        return {
            "status": error.status,
            "code": error.code,
            "reason": error.reason,
            "missed": error.missed,
            "has a detail": bool(error.detail),
        }
    return "no error"


async def deliver(sender: Mailroom, recipient: Mailroom, command: object) -> object:
    """Make a call that sends one message, and return both without the numbers that vary."""
    replied: Replied[Any] = await sender.call(command)
    message: Message[Any] = await anext(recipient)
    receipt = replied.reply["Ok"]
    return {
        "receipt": receipt | {"session": receipt["session"] == sender.session},
        "message": message.data,
        "have the same sequence": message.sequence == replied.sequence,
    }


async def make_calls(anna: Mailroom) -> None:
    """Call in each way."""
    seen["a call"] = await deliver(anna, anna, tell("größe"))
    session = anna.session
    seen["a retry"] = await deliver(anna, anna, tell("lose the reply"))
    seen["a heartbeat"] = await deliver(anna, anna, tell("await a heartbeat"))
    seen["the session is the same"] = anna.session == session
    seen["bytes"] = await deliver(anna, anna, json.dumps(tell("bytes")).encode())
    async with connect(GIVEN["token"]) as backend:
        seen["a private message"] = await deliver(backend, anna, tell("private", session))
    replies = await asyncio.gather(*(anna.call(tell(str(number))) for number in range(CALLS_IN_FLIGHT)))
    seen["calls in flight"] = [replied.reply["Ok"]["calls"] for replied in replies]
    seen["their messages"] = [(await anext(anna)).data["text"] for _ in replies]
    seen["the service's own error"] = (await anna.call("nothing")).reply
    seen["an invalid call"] = await error_of(anna.call({"unknown": 1}))


async def ask_queries(anna: Mailroom) -> None:
    """Query in each way."""
    last = await anna.call("nothing")
    answer = await anna.query(after=last.sequence)
    seen["a query"] = {"reply": answer.reply, "includes the call": answer.sequence >= last.sequence}
    seen["a named query"] = (await anna.query(name="echo", body="größe", after="linearizable")).reply
    seen["an invalid query"] = await error_of(anna.query("echo", 1))
    seen["an unknown query"] = await error_of(anna.query("unknown"))


async def use_other_credentials() -> None:
    """Connect with tickets that name no user, and with what the server refuses."""
    async with connect(GIVEN["connect_ticket"]) as page:
        seen["a ticket to connect"] = (await page.query("echo", "")).reply
    async with connect(GIVEN["read_ticket"]) as page:
        seen["a ticket to read"] = await error_of(page.call("nothing"))
    async with connect("wrong") as stranger:
        seen["a wrong token"] = await error_of(stranger.call("nothing"))
    async with connect(GIVEN["token"], "unknown") as backend:
        seen["an unknown service"] = await error_of(backend.call("nothing"))


async def main() -> None:
    """Run all steps."""

    async def log_in() -> str:
        return str(GIVEN["user_ticket"])

    anna: Mailroom = Connection(GIVEN["relay_url"], "mailroom", token=log_in, retry_for_seconds=RETRY_SECONDS)
    await make_calls(anna)
    await ask_queries(anna)
    await anna.close()
    seen["messages after the close"] = [message.data async for message in anna]
    seen["a call after the close"] = await error_of(anna.call("nothing"))
    await use_other_credentials()
    print(json.dumps(seen))


asyncio.run(main())
