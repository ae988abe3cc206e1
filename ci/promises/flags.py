"""Reads the surface of the command line from the program's help."""

import re
import subprocess
from pathlib import Path

from surface import Surface

# Aliases that the help doesn't list.
HIDDEN_COMMANDS = [["ring", "list"]]


def of_help(command: str, text: str) -> Surface:
    """Return the flags and arguments of one command."""
    usage = re.search(r"^Usage: (.*)", text, re.MULTILINE)
    required = re.sub(r"\[[^]]*\]", "", usage[1] if usage else "")
    flags = re.findall(r"--[\w-]+", required)
    arguments = re.findall(r"<[^>]+>", re.sub(r"--[\w-]+ <[^>]+>", "", required))
    surface: Surface = {
        (command, "requires"): {*flags, *(f"argument {n + 1}" for n in range(len(arguments)))},
    }
    position = 0
    for entry in re.finditer(r"^ {2,6}([-<\[].*)((?:\n(?: {8,}.*)?$)*)", text, re.MULTILINE):
        head, body = entry[1].split("  ")[0], " ".join(entry[0].split())
        names = re.findall(r"(?<![\w<\[-])--?\w[\w-]*", head)
        if not names:
            position += 1
            names = [f"argument {position}"]
        for aliases in re.findall(r"\[alias(?:es)?: ([^]]*)\]", body):
            names += aliases.split(", ")
        values = re.findall(r"^ +- ([\w-]+)(?::|$)", entry[2], re.MULTILINE)
        for listed in re.findall(r"\[possible values: ([^]]*)\]", body):
            values += listed.split(", ")
        accepted = {f"value={value}" for value in values} or {
            "value" if re.search(r"[<\[]", head) else "switch"
        }
        accepted |= {f"${name}" for name in re.findall(r"\[env: (\w+)", body)}
        accepted |= {"several"} if head.endswith("...") else set()
        surface |= {(f"{command} {name}", "accepts"): accepted for name in names}
    return surface


def subcommands(text: str) -> list[str]:
    """Return the names and aliases of the commands that a help lists."""
    section = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    names = re.findall(r"^  (\S+)", section, re.MULTILINE)
    for aliases in re.findall(r"\[alias(?:es)?:\s+([^]]*)\]", section):
        names += re.split(r",\s+", aliases)
    return [name for name in names if name != "help"]


def of_program(program: Path, called: str) -> Surface:
    """Return all commands of the program with their flags and arguments, under the name `called`."""
    surface: Surface = {}
    pending: list[list[str]] = [[], *HIDDEN_COMMANDS]
    while pending:
        words = pending.pop()
        ran = subprocess.run([program, *words, "--help"], capture_output=True, text=True, env={}, check=False)
        if ran.returncode == 0:
            surface |= of_help(" ".join([called, *words]), ran.stdout)
            pending += [[*words, name] for name in subcommands(ran.stdout)]
    return surface
