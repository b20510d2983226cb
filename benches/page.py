"""Formats the tables of the benchmarks."""

import os
import subprocess
import time
from pathlib import Path

from servers import ROOT


def number(value):
    """Three digits that count."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def table(head, rows):
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(map(str, line)) + " |" for line in lines) + "\n"


def git(*words):
    return subprocess.run(["git", "-C", ROOT, *words], capture_output=True, text=True).stdout.strip()


def machine_line():
    cpus = Path("/proc/cpuinfo").read_text().split("model name")[1].split(":")[1].split("\n")[0]
    size = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    version = (ROOT / "Cargo.toml").read_text().split('\nversion = "')[1].split('"')[0]
    changed = " with changes" if git("status", "--porcelain", "-uno", "--", "*.rs", "*.toml") else ""
    return f"{os.cpu_count()} x{cpus}, {size:.0f} GB; " \
           f"version {version}{changed}; {time.strftime('%Y-%m-%d')}"
