"""Measure how many events a second an `http` stage delivers to a handler that takes 50 ms.

Usage: python3 benches/webhooks.py PROGRAM
"""

import asyncio
import json
import re
import socket
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

HANDLER_SECONDS = 0.05
KEYS = 500
EVENTS_PER_CONNECTION = 60


def call(url: str, body: object) -> None:
    """Post JSON to the server."""
    headers = {"Content-Type": "application/json"}
    # The URL is always that of our own server.
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).close()  # noqa: S310


def fill(api: str, name: str, stage: dict[str, object], events: int) -> None:
    """Create a pipeline, and start its stage once the events are published."""
    call(api, {"name": name, "stages": {"notify": {"http": stage}}})
    call(f"{api}/{name}/stop", None)
    for first in range(0, events, 4):
        call(f"{api}/{name}/events?key={first // 4 % KEYS}", list(range(first, first + 4)))
    call(f"{api}/{name}/start", None)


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
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    receiver = await asyncio.start_server(handle, "127.0.0.1", 0, backlog=512)
    target = f"127.0.0.1:{receiver.sockets[0].getsockname()[1]}"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "config.json")
        await asyncio.to_thread(config.write_text, json.dumps({"allow": {"targets": [target]}}))
        options = [f"--bind={address}", f"--data={directory}/data", f"--config={config}"]
        server = await asyncio.create_subprocess_exec(sys.argv[1], "serve", *options)
        try:
            await asyncio.sleep(2)
            for concurrency in (1, 8, 32, 128):
                times.clear()
                events = EVENTS_PER_CONNECTION * concurrency
                stage: dict[str, object] = {
                    "url": f"http://{target}/",
                    "concurrency": concurrency,
                    "secret": "whsec_" + "A" * 32,
                }
                api = f"http://{address}/api/v1/disruptor"
                await asyncio.to_thread(fill, api, f"hooks-{concurrency}", stage, events)
                for _ in range(events):
                    await delivered.acquire()
                rate = events / (times[-1] - times[0] + HANDLER_SECONDS)
                print(f"concurrency {concurrency}: {rate:.0f} events/s", flush=True)
        finally:
            server.terminate()
            await server.wait()


if __name__ == "__main__":
    asyncio.run(main())
