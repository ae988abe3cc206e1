"""Calls the bank of `src/server.rs`, and prints the processor time: `calls.py URL CALLS IN_FLIGHT SIDE`.

The side `plain` is the floor. It writes the same frames to a WebSocket, and has no futures and no retries.
"""

import asyncio
import json
import secrets
import struct
import sys
import time

from disruptor_pipeline import Connection
from websockets.asyncio.client import connect

DEPOSIT = {"account": 0, "amount": 1}
HELLO, CALL, ACKNOWLEDGEMENT, REPLY = 1, 2, 4, 130
NEVER = -(2**63)


async def through_client(url: str, calls: int, in_flight: int) -> None:
    """Keep one task for each call in flight."""
    async with Connection[object, int, None](url, "bank") as bank:

        async def call_repeatedly() -> None:
            for _ in range(calls // in_flight):
                await bank.call(DEPOSIT)

        await asyncio.gather(*(call_repeatedly() for _ in range(in_flight)))


async def through_socket(url: str, calls: int, in_flight: int) -> None:
    """Send as many calls as the credit allows, and read their replies."""
    address = f"{url.replace('http', 'ws', 1)}/api/v1/disruptor/bank/connect"
    async with connect(address, compression=None, proxy=None) as socket:
        await socket.send(struct.pack("<IBH16sq", 27, HELLO, 1, secrets.token_bytes(16), NEVER))
        (credit,) = struct.unpack_from("<I", await socket.recv(decode=False), 7)
        for first in range(0, calls, burst := min(in_flight, credit)):
            frames = [struct.pack("<IBQ", 9, ACKNOWLEDGEMENT, first)]
            for number in range(first, min(first + burst, calls)):
                body = json.dumps(DEPOSIT).encode()
                frames.append(struct.pack("<IBQ", 9 + len(body), CALL, number) + body)
            await socket.send(b"".join(frames))
            replies: list[int] = []
            while len(replies) < len(frames) - 1:
                message, end = await socket.recv(decode=False), 0
                while end < len(message):
                    length, kind = struct.unpack_from("<IB", message, end)
                    start, end = end + 23, end + 4 + length
                    if kind == REPLY:
                        replies.append(json.loads(message[start:end]))


def main(url: str, calls: str, in_flight: str, side: str) -> None:
    """Time one side."""
    began = time.process_time()
    asyncio.run((through_socket if side == "plain" else through_client)(url, int(calls), int(in_flight)))
    sys.stdout.write(f"{time.process_time() - began}\n")


main(*sys.argv[1:])
