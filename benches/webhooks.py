"""Measure how many events a second an `http` stage delivers to a handler that takes 50 ms.

Usage: python3 benches/webhooks.py PROGRAM
"""

import asyncio
import re
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/python"))
from testkit import Server

API = "/api/v1/disruptor"
HANDLER_SECONDS = 0.05
KEYS = 500
EVENTS_PER_CONNECTION = 60


def fill(server: Server, name: str, stage: dict[str, object], events: int) -> None:
    """Create a pipeline, and start its stage once the events are published."""
    server.request("POST", API, {"name": name, "stages": {"notify": {"http": stage}}}).check()
    server.request("POST", f"{API}/{name}/stop").check()
    for first in range(0, events, 4):
        path = f"{API}/{name}/events?key={first // 4 % KEYS}"
        server.request("POST", path, list(range(first, first + 4))).check()
    server.request("POST", f"{API}/{name}/start").check()


async def main() -> None:
    """Print the rate for several values of `concurrency`."""
    times: list[float] = []
    delivered = asyncio.Semaphore(0)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while length := re.search(rb"content-length: (\d+)", await reader.readuntil(b"\r\n\r\n")):
                await reader.readexactly(int(length[1]))
                await asyncio.sleep(HANDLER_SECONDS)
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                times.append(time.monotonic())
                delivered.release()
        except (asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            writer.close()

    receiver = await asyncio.start_server(handle, "127.0.0.1", 0, backlog=512)
    target = f"127.0.0.1:{receiver.sockets[0].getsockname()[1]}"
    with Server([sys.argv[1], "serve"], config={"allow": {"targets": [target]}}) as server:
        for concurrency in (1, 8, 32, 128):
            times.clear()
            events = EVENTS_PER_CONNECTION * concurrency
            stage: dict[str, object] = {
                "url": f"http://{target}/",
                "concurrency": concurrency,
                "secret": "whsec_" + "A" * 32,
            }
            await asyncio.to_thread(fill, server, f"hooks-{concurrency}", stage, events)
            for _ in range(events):
                await delivered.acquire()
            rate = events / (times[-1] - times[0] + HANDLER_SECONDS)
            print(f"concurrency {concurrency}: {rate:.0f} events/s", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
