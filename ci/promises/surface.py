"""What users can rely on, as lines of text, and the changes to it that break them."""

from collections.abc import Iterator
from typing import Literal, cast, get_args

Relation = Literal["accepts", "requires", "returns", "has"]
Surface = dict[tuple[str, Relation], set[str]]
"""For a location, such as a field of a response, the types, values or names in each relation."""


def to_text(surface: Surface) -> str:
    """Return a line for each location and relation, with tabs between its parts."""
    return "".join("\t".join([*key, *sorted(items)]) + "\n" for key, items in sorted(surface.items()))


def from_text(text: str) -> Surface:
    """Parse the result of `to_text`."""
    surface: Surface = {}
    for number, line in enumerate(text.splitlines(), 1):
        location, *parts = line.split("\t")
        if not parts or parts[0] not in get_args(Relation):
            message = f"line {number} of the released surface has no relation: restore the file from git"
            raise ValueError(message)
        surface[location, cast("Relation", parts[0])] = set(parts[1:])
    return surface


def covers(types: set[str], item: str) -> bool:
    """Return whether one of `types` includes this type, or this value in the format `type=value`."""
    kind = item.partition("=")[0]
    return bool(types & {item, kind, "any"}) or (kind == "integer" and "number" in types)


def breaks(released: Surface, current: Surface) -> Iterator[str]:
    """Describe each change that breaks a user of the release. Additions break nobody."""
    for (location, relation), before in released.items():
        now = current.get((location, relation))
        if now is None:
            yield f"{location}: is gone"
            continue
        change, items = {
            "accepts": ("no longer accepts", {item for item in before if not covers(now, item)}),
            "requires": ("now requires", now - before),
            "returns": ("now returns", {item for item in now if not covers(before, item)}),
            "has": ("no longer has", before - now),
        }[relation]
        if items:
            yield f"{location}: {change} {', '.join(sorted(items))}"
