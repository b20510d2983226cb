"""Two OpenSIPS B2BUAs that replicate their calls to each other, from a build of version 3.6."""

import time
from pathlib import Path
from string import Template

from machine import Machine, bound, wait_for
from servers import HERE, Server, called

# The directory in which OpenSIPS was built, with `opensips` and `modules/`.
BUILD: Path | None = None
# The two have found each other and exchanged their state by then.
SYNCHRONISE_S = 5


def start_node(machine: Machine, build: Path, number: int, other: int) -> object:
    host = machine.host(number)
    text = Template((HERE / "opensips.cfg").read_text()).substitute(
        modules=build / "modules",
        number=number,
        host=host,
        flags=", flags=seed" if number == 1 else "",
        other_number=other,
        other_host=machine.host(other),
        called_host=machine.host(1),
        callee=machine.host(200),
    )
    config = machine.folder / f"opensips{number}.cfg"
    config.write_text(text)

    options = ["-F", "-m", 1024, "-M", 32, "-a", "F_MALLOC", "-w", machine.folder, "-f", config]
    program = machine.start(f"opensips{number}", build / "opensips", *options)
    wait_for("OpenSIPS listens", lambda: bound(host, 5060), program=program)
    return program


def start(build: Path, machine: Machine) -> Server:
    pair = [start_node(machine, build, 1, 2), start_node(machine, build, 2, 1)]
    time.sleep(SYNCHRONISE_S)
    return Server(machine, machine.host(1), pair, [called(machine)])
