"""The Python client sends and returns a value as it is, or fails."""

import json
import math
import unittest
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any, NamedTuple

from pydantic import BaseModel, SecretStr

from disruptor_pipeline._values import decode, encode


class Side(StrEnum):
    BUY = "buy"


class Size(Enum):
    SMALL = 1


class Point(NamedTuple):
    y: int
    x: int


class Model(BaseModel):
    anything: Any = None
    password: SecretStr | None = None


class Values(unittest.TestCase):
    def test_a_value_that_json_would_change_is_refused_with_its_place(self) -> None:
        cycle: list[object] = []
        cycle.append(cycle)
        cases: list[tuple[object, type[Exception], str]] = [
            ({"a": [1, math.nan]}, ValueError, "`value['a'][1]` is nan"),
            (-math.inf, ValueError, "`value` is -inf"),
            ([{1: "a", "1": "b"}], ValueError, "`value[0]` has two keys"),
            ({"true": 1, True: 2}, ValueError, "has two keys"),
            ({Side.BUY: 1, Size.SMALL: 2, "1": 3}, ValueError, "has two keys"),
            ({None: 1}, TypeError, "has the key None"),
            ({"a": "\ud83d\ude00"}, ValueError, "`value['a']` has a surrogate"),
            ({"\udc80": 1}, ValueError, "has a surrogate"),
            ({"a": {1}}, TypeError, "`value['a']` is a set"),
            ([Decimal(1)], TypeError, "is a Decimal"),
            (Point(1, 2), TypeError, "is a Point"),
            (cycle, ValueError, "contains itself"),
            (Model(anything=[math.nan]), ValueError, "`value['anything'][0]` is nan"),
            (Model(anything={1: "a", "1": "b"}), ValueError, "has two keys"),
            (Model(password=SecretStr("a")), TypeError, "`value['password']` is a secret"),
        ]
        for value, kind, text in cases:
            with self.subTest(text):
                with self.assertRaises(kind) as raised:
                    encode(value)
                self.assertIn(text, str(raised.exception))

    def test_other_values_are_sent_as_they_are(self) -> None:
        value = {Side.BUY: (Side.BUY, Size.SMALL), 7: [2**64 - 1, 0.1, None], "é": Model(anything="😀")}
        model = {"anything": "😀", "password": None}
        expected = {"buy": ["buy", 1], "7": [2**64 - 1, 0.1, None], "é": model}
        self.assertEqual(json.loads(encode(value)), expected)

    def test_a_reply_keeps_its_value_in_any_type(self) -> None:
        large = 2**53 + 1
        self.assertEqual(decode(b"%d" % large, float | int), large)
        self.assertIs(decode(b"true", float | bool), True)  # noqa: FBT003
        self.assertEqual(decode(b'{"false": 1}', dict[bool, int]), {False: 1})
        with self.assertRaises(ValueError):
            decode(b"%d" % large, float)
