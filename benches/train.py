"""The training workload of deploy/build-pgo.sh. Usage: train.py DIRECTORY_OF_THE_BINARY."""

import sys
from contextlib import closing
from pathlib import Path

import servers
from load import measure
from machine import Machine


def train(count: int, is_b2bua: bool, rates: list[int]) -> None:
    with closing(Machine()) as machine:
        nodes = servers.Nodes(machine, count, joins=is_b2bua)
        for rate in rates:
            outcome = measure(nodes, rate, 3)
            if outcome.failed == outcome.placed:
                sys.exit(f"train: all calls to {count} nodes failed at {rate} per second")
        # A process writes its profile when it exits.
        for program in nodes.programs:
            program.terminate()
            program.wait(120)


if __name__ == "__main__":
    servers.BUILT = Path(sys.argv[1]).resolve()
    train(1, False, [2000, 8000])
    train(3, False, [1000])
    train(3, True, [200, 1000, 1000])
