"""A client for the replicated services of disruptor-pipeline: calls, queries, sessions and messages."""

from ._blocking import BlockingConnection
from ._client import State
from ._connection import Connection, Message, Replied
from ._errors import ServiceError

__all__ = ["BlockingConnection", "Connection", "Message", "Replied", "ServiceError", "State"]
