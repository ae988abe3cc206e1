"""Reads the surface of routes from OpenAPI, and that of config keys from JSON Schema."""

import json
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any

from surface import Surface

Schema = dict[str, Any]

# Ends the walk through a recursive schema.
MAX_DEPTH_LEVELS = 12
TYPE_NAMES = {str: "string", bool: "boolean", int: "integer", float: "number", type(None): "null"}


def alternatives(schema: Schema | bool, document: Schema) -> list[Schema]:  # noqa: FBT001
    """Return the plain schemas of which a value must match one."""
    if isinstance(schema, bool):
        return [{}] if schema else []
    parts: list[list[Schema]] = [[one] for one in schema.get("allOf", [])]
    parts += [schema[key] for key in ("oneOf", "anyOf") if key in schema]
    if "$ref" in schema:
        parts.append([reduce(getitem, schema["$ref"].split("/")[1:], document)])
    found = [{key: value for key, value in schema.items() if key not in {"allOf", "oneOf", "anyOf", "$ref"}}]
    for part in parts:
        choices = [choice for one in part for choice in alternatives(one, document)]
        found = [merged(base, choice) for base in found for choice in choices]
    return found


def merged(first: Schema, second: Schema) -> Schema:
    """Return a schema with the fields of both."""
    properties = first.get("properties", {}) | second.get("properties", {})
    required = first.get("required", []) + second.get("required", [])
    return first | second | {"properties": properties, "required": required}


def types_of(schema: Schema) -> set[str]:
    """Return the types of a plain schema, or its values in the format `type=value`."""
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    if values is not None:
        return {f"{TYPE_NAMES[type(value)]}={json.dumps(value)}" for value in values}
    kinds = schema.get("type", "any")
    return {kinds} if isinstance(kinds, str) else set(kinds)


@dataclass
class Walk:
    """Adds the schemas of a document to a surface."""

    document: Schema
    surface: Surface
    is_input: bool

    def add(self, location: str, schemas: list[Schema], depth: int = 0) -> None:
        """Add a value that matches one of `schemas`, and everything in it."""
        choices = [choice for schema in schemas for choice in alternatives(schema, self.document)]
        if not choices or depth > MAX_DEPTH_LEVELS:
            return
        types = {kind for choice in choices for kind in types_of(choice)}
        objects = [set(choice.get("required", [])) for choice in choices if "object" in types_of(choice)]
        required = set.intersection(*objects) if objects else set()
        if self.is_input:
            self.surface[location, "accepts"] = types
            if objects or "any" in types:
                self.surface[location, "requires"] = required
        else:
            self.surface[location, "returns"] = {kind.partition("=")[0] for kind in types}
            if promised := required | {kind for kind in types if "=" in kind}:
                self.surface[location, "has"] = promised
        inner: dict[str, list[Schema]] = {}
        for choice in choices:
            for name, schema in choice.get("properties", {}).items():
                inner.setdefault(f".{name}", []).append(schema)
            for key, suffix in (("items", "[]"), ("additionalProperties", ".*")):
                if key in choice:
                    inner.setdefault(suffix, []).append(choice[key])
        for suffix, below in inner.items():
            self.add(location + suffix, below, depth + 1)


def of_config(name: str, schema: Schema) -> Surface:
    """Return the keys of a configuration."""
    surface: Surface = {}
    Walk(schema, surface, is_input=True).add(f"{name} config ", [schema])
    return surface


def of_api(api: Schema) -> Surface:
    """Return the routes with their parameters, request bodies and responses."""
    surface: Surface = {}
    inputs, outputs = Walk(api, surface, is_input=True), Walk(api, surface, is_input=False)
    for path, operations in api["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            body = operation.get("requestBody", {})
            required = surface[route, "requires"] = {"a body"} if body.get("required") else set()
            for parameter in operation.get("parameters", []):
                name = f"{parameter['in']} {parameter['name']}"
                inputs.add(f"{route} {name}", [parameter["schema"]])
                if parameter.get("required"):
                    required.add(name)
            for media, content in body.get("content", {}).items():
                inputs.add(f"{route} body {media} ", [content.get("schema", {})])
            for status, response in operation["responses"].items():
                surface[f"{route} {status}", "has"] = set(response.get("headers", {}))
                for media, content in response.get("content", {}).items():
                    outputs.add(f"{route} {status} {media} ", [content.get("schema", {})])
    return surface
