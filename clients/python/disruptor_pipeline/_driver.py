"""The task that keeps a client's socket up, in one event loop."""

import asyncio
import contextlib
import inspect
import itertools
import os
import re
import ssl
from urllib.error import URLError
from urllib.parse import urlsplit

from websockets.exceptions import ConnectionClosed

from . import _errors as errors
from . import _wire as wire
from ._client import Client, State
from ._errors import ServiceError
from ._socket import Socket, authorize, check_token, open_socket, origin, post

# Time is counted in ticks, so that a blocked event loop isn't taken for a silent server.
TICKS_PER_SILENCE = 8
MAX_TICK_SECONDS = 0.25
# No timeout doubles beyond this. It is also the silence of a server that sends no heartbeats.
MAX_TIMEOUT_SECONDS = 30.0


class Driver:
    """Connects, and connects again, until the client has nothing left to do."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._socket: Socket | None = None
        # A slow network looks like a dead server, so each timeout doubles until a server responds.
        self._connect_seconds = client.settings.silence_seconds
        self._silence_seconds = client.settings.silence_seconds
        # A slow fetch of the token outlasts its attempt. Cancelling it could cancel the login that it awaits.
        self._fetching: asyncio.Future[str] | None = None
        self._helpers: list[asyncio.Task[ServiceError | None]] = []
        # The server that the last attempt has reached, and why that attempt has ended.
        self._server: str | None = None
        self._failure: ServiceError | None = None
        self._redirects: list[str] = []
        client.bind_events()
        client.end_link(None)
        client.state = State("connecting", session=client.session.id)
        self.loop = asyncio.get_running_loop()
        self.task = self.loop.create_task(self._run())

    def leave_to_parent(self) -> None:
        """In a fork, make sure that this process neither uses the parent's socket nor keeps it open."""
        raw = self._socket.transport.get_extra_info("socket") if self._socket else None
        if raw and raw.fileno() >= 0:
            # Closing the transport would unregister it from the selector, which the parent shares.
            nothing = os.open(os.devnull, os.O_RDONLY)
            os.dup2(nothing, raw.fileno(), inheritable=False)
            os.close(nothing)
        # The fork may run the event loop that it has inherited.
        with contextlib.suppress(RuntimeError):
            for task in (self.task, *self._helpers):
                task.cancel()

    def abort(self) -> None:
        """End at once. Without the leave, the session would last for its grace period."""
        self.task.cancel()
        socket = self._socket
        if socket and self._client.link and self._client.session.id is not None:
            with contextlib.suppress(Exception):
                socket.protocol.send_binary(wire.frame(wire.LEAVE))
                socket.send_data()

    async def _run(self) -> None:
        client = self._client
        try:
            await self._keep_connected()
        except asyncio.CancelledError:
            if not client.session.end:
                client.state = State("idle", session=client.session.id)
            raise
        except Exception as error:
            # Nothing else would end the requests.
            failure = ServiceError(500, "internal", f"the client has failed: {error!r}")
            client.session.finish(failure)
            client.requests.give_up_all(failure)
            raise
        finally:
            client.notify()

    async def _keep_connected(self) -> None:
        client = self._client
        client.report("connecting")
        urls = itertools.cycle(client.settings.urls)
        url = next(urls)
        while not client.is_over():
            if not client.needs_link():
                client.report("idle", error=self._failure)
                self._failure = None
                await self._wait_until_needed()
                continue
            is_direct = client.settings.is_direct
            self._failure = await self._attempt(f"{url}?direct=true" if is_direct else url)
            # The leader's own address may be out of this client's reach, as behind a load balancer.
            if is_direct and self._redirects and not self._server:
                self._failure = await self._attempt(url)
            if self._failure or not client.partitions:
                url = next(urls)
            # After a redirect, the next server may be the one that has just ended the connection.
            if origin(url) == self._server:
                url = next(urls)
            client.end_link(self._failure)
            client.notify()
            if renewal := client.session.renewal:
                client.session.renewal = None
                client.report("connecting", error=renewal)
            elif self._failure and client.needs_link():
                client.report("connecting", error=self._failure)
                await self._pause(client.next_delay_seconds())
        client.report("closed", error=client.session.end)

    async def _wait_until_needed(self) -> None:
        client = self._client
        while not client.needs_link() and not client.is_over():
            client.has_work.clear()
            await client.has_work.wait()
        if client.needs_link():
            client.report("connecting")

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._client.is_over():
                    self._client.has_work.clear()
                    await self._client.has_work.wait()

    async def _attempt(self, url: str) -> ServiceError | None:
        """Use one socket until it fails, or is no longer needed."""
        self._server = None
        self._redirects = []
        tasks = [self.loop.create_task(it) for it in (self._read(url), self._write(), self._watch(url))]
        self._helpers = tasks
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next(task.result() for task in tasks if task in done)
        finally:
            for task in tasks:
                task.cancel()
            if self._socket:
                self._socket.transport.abort()  # A closing handshake would wait for a silent server.
                self._socket = None

    async def _fetch_token(self, url: str) -> str | None:
        given = self._client.settings.token
        if not callable(given):
            return check_token(given)
        try:
            if not self._fetching:
                token = given()
                if not inspect.isawaitable(token):
                    return check_token(token)
                self._fetching = asyncio.ensure_future(token)
            await asyncio.wait([self._fetching])
            fetched, self._fetching = self._fetching, None
            if fetched.cancelled():
                cause = "the function for the token was cancelled"
                raise errors.unreachable(origin(url), cause, "check that function")  # noqa: TRY301
            return check_token(fetched.result())
        except ServiceError:
            raise
        except Exception as error:
            cause = f"the function for the token has failed: {error!r}"
            raise errors.unreachable(origin(url), cause, "check that function") from error

    async def _read(self, url: str) -> ServiceError | None:
        client = self._client
        token = None
        try:
            token = await self._fetch_token(url)
            if client.partitions:
                await self._post(url, token)
                return None
            socket = await open_socket(url, token, client.settings.tls, self._redirects)
            self._server = origin(socket.url)
            self._connect_seconds = client.settings.silence_seconds
            self._socket = socket
            await socket.send(client.hello())
            while not client.session.renewal:
                client.read(await socket.recv(decode=False), self._server)
                client.notify()
        except ServiceError as error:
            return client.learn_partitions(error)
        except ConnectionClosed:
            return errors.unreachable(self._server or origin(url), "it has closed the connection")
        except ssl.SSLCertVerificationError as error:
            cause = f"its certificate isn't trusted: {error.verify_message}"
            return errors.unreachable(origin(url), cause, "for a private certificate authority, pass `tls`")
        except Exception as error:  # noqa: BLE001 - the libraries below have many errors
            cause = re.sub(r"\w+://\S+", origin(url), str(error)) or type(error).__name__
            return errors.unreachable(origin(url), cause.replace(token, "***") if token else cause)
        return None

    async def _post(self, url: str, token: str | None) -> None:
        """Send the oldest request over HTTP. Sending one at a time keeps the calls in order."""
        client = self._client
        if not (request := client.requests.oldest()):
            return
        route, body = request.to_http()
        url, headers = authorize(origin(url) + urlsplit(url).path.removesuffix("connect") + route, token)
        headers["Content-Type"] = "application/octet-stream"
        since = request.since
        if request.is_call:
            headers["Idempotency-Key"] = f"{client.id.hex()}-{request.number}"
            request.since = wire.NEVER
        # `_watch` ends the attempt first. This timeout only frees the thread.
        seconds = 2 * self._connect_seconds
        try:
            status, body = await asyncio.to_thread(post, url, headers, body, client.settings.tls, seconds)
        except URLError:
            request.since = since
            raise
        self._connect_seconds = client.settings.silence_seconds
        client.read_response(request, since, status, body)

    async def _write(self) -> ServiceError | None:
        """Send what has accumulated, until the socket isn't needed."""
        client = self._client
        while not client.is_over():
            client.has_work.clear()
            if socket := self._socket:
                # The reader learns of a failure from the socket, after the server's reason.
                with contextlib.suppress(ConnectionClosed):
                    for batch in wire.batches([] if client.session.renewal else client.due_frames()):
                        await socket.send(batch)
            await client.has_work.wait()
        return None

    async def _watch(self, url: str) -> ServiceError | None:
        """Return once the server has been silent for too long."""
        client = self._client
        silent_seconds = 0.0
        while True:
            shortest = min(
                client.settings.silence_seconds, client.session.silence_seconds or MAX_TIMEOUT_SECONDS
            )
            tick_seconds = min(shortest / TICKS_PER_SILENCE, MAX_TICK_SECONDS)
            await asyncio.sleep(tick_seconds)
            silent_seconds += tick_seconds
            if self._socket and self._socket.has_bytes:
                self._socket.has_bytes = False
                silent_seconds = 0
            if client.has_progressed:
                client.has_progressed = False
                self._silence_seconds = client.settings.silence_seconds
            if silent_seconds + tick_seconds >= self._timeout_seconds():
                return self._time_out(url)
            if self._failure and not client.link:
                client.give_up_overdue(self._failure)
            client.has_work.set()

    def _timeout_seconds(self) -> float:
        return self._silence_seconds if self._socket else self._connect_seconds

    def _time_out(self, url: str) -> ServiceError:
        seconds = self._timeout_seconds()
        doubled = max(min(2 * seconds, MAX_TIMEOUT_SECONDS), seconds)
        if self._socket:
            self._silence_seconds = doubled
            return errors.unreachable(self._server or origin(url), f"it has been silent for {seconds:g} s")
        self._connect_seconds = doubled
        if self._fetching:
            if seconds >= MAX_TIMEOUT_SECONDS:
                self._fetching = None
            cause = f"the function for the token hasn't returned within {seconds:g} s"
            return errors.unreachable(origin(url), cause, "check that function")
        return errors.unreachable(origin(url), f"it doesn't respond within {seconds:g} s")
