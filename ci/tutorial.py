"""Run a page's commands in one shell, in the current directory, and compare what they print with the page.

In a `console` block, `$ ` starts a command, and the lines after it are its output, in which `…` matches any
text within a line. An `sh` block must print nothing. Output may come from a background job, so each command
has some time to complete it. `ci/book` runs this in namespaces, which free the ports and stop the jobs.
"""

import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

TIMEOUT_SECONDS = 60
POLL_SECONDS = 0.05
DONE = "<command done>\n"


def steps(page: str) -> Iterator[tuple[str, str]]:
    """Yield each command with its expected output."""
    for language, block in re.findall(r"^```([\w,]*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        if language == "sh":
            yield block, ""
        elif language == "console":
            for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                command, output = re.split(r"(?<!\\)\n", step, maxsplit=1)
                yield command, output


def main() -> None:
    """Follow the page that the argument names."""
    page = Path(sys.argv[1])
    commands = list(steps(page.read_text(encoding="utf-8")))
    with tempfile.NamedTemporaryFile("a") as log, Path(log.name).open(encoding="utf-8") as printed:
        shell = subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=log, stderr=log, encoding="utf-8")
        for command, expected in commands:
            print(f"{command}\nprintf '{DONE}'", file=shell.stdin, flush=True)
            pattern = ".*".join(map(re.escape, expected.split("…")))
            output, deadline = "", time.monotonic() + TIMEOUT_SECONDS
            while DONE not in output or not re.fullmatch(pattern, output.replace(DONE, "")):
                if time.monotonic() > deadline:
                    sys.exit(f"{page}: $ {command}\n-- the page says:\n{expected}-- it printed:\n{output}")
                time.sleep(POLL_SECONDS)
                output += printed.read()
        shell.communicate()
    if not commands:
        sys.exit(f"{page} has no commands")
    print(f"tutorial: {len(commands)} commands print what {page.name} says")


if __name__ == "__main__":
    main()
