"""An application by the Python library: it notes numbers of events and keys in the state, and prints
them at the end. usage: keys.py PORT|URL SECRET|TOKEN [VERSION [READ]...]"""

import json
import os
import re
import sys

from callring import App

where, secret, *versions = sys.argv[1:]
app = App(secret=secret, version=(versions or [None])[0], reads=versions[1:])


def note(call):
    state = call.state = call.state or {"name": call.call_id, "keys": "", "n": [], "by": ""}
    state["n"].append(call.n)
    state["by"] += "".join(versions[:1])
    state["keys"] += re.search("=(.)", call.body)[1] if call.event == "request" else getattr(call, "digits", "")
    if call.event == "over":
        os.write(1, json.dumps(state).encode() + b"\n")
    elif call.event != "left":
        call.collect(1, first_s=600)


for event in "incoming", "digits", "request", "left", "over":
    app.on(event)(note)
app.serve(int(where)) if where.isdigit() else app.work(where.split(), secret)
