"""Plays scenes on a site of their own: each node on a host with its own network stack, so that a
host can vanish and an address can move. README.md lists the connection scenarios.

usage: play.py BINARY [BEGINNING_OF_A_NAME]...        (none: all scenes)
       play.py BINARY --exact NAME...
       play.py --list

BINARY lies where cargo has built it, beside what cluster-tests/setup.sh has fetched. Needs root or
user namespaces. All processes of a scene end with it; the files of one that fails stay.
"""

import asyncio
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = not sys.pycache_prefix

import addresses
import apps
import asterisk_calls
import billing
import call_queue
import auto_relay
import campaigns
import captures
import cluster_commands
import conferences
import consultation
import containers
import conversations
import corners
import crowds
import dark
import dead_endpoints
import deaths
import delays
import dependencies
import deployment
import dev_phone
import development
import diagnoses
import documented_apps
import example_site
import failover_times
import history
import interop
import joins
import leg_audio
import lists
import long_prompts
import monitoring
import office_day
import outages
import pbx_features
import pbx_phones
import pbx_site
import peer_profiles
import places
import planned_stops
import production
import prompts
import queue_settings
import queues
import readiness
import recipes
import recording_faults
import recordings
import recovery
import redials
import reloads
import screens
import shell_calls
import sounds
import speech
import srtp
import stream_ends
import streams
import targets
import torture
import traces
import transfers
import trunk_source
import twiml
import twiml_accounts
import twiml_conferences
import twiml_limits
import twiml_queues
import twiml_storage
import upgrades
import vip_service
from hosts import Site

SCENES = {**recipes.SCENES, **deaths.SCENES, **crowds.SCENES, **targets.SCENES, **delays.SCENES}
SCENES.update(apps.SCENES)
SCENES.update(asterisk_calls.SCENES)
SCENES.update({**transfers.SCENES, **pbx_site.SCENES})
SCENES.update({**interop.SCENES, **long_prompts.SCENES, **prompts.SCENES})
SCENES.update({**sounds.SCENES, **srtp.SCENES, **streams.SCENES})
SCENES.update(documented_apps.SCENES)
SCENES.update({**call_queue.SCENES, **consultation.SCENES, **development.SCENES, **stream_ends.SCENES})
SCENES.update({**conferences.SCENES, **leg_audio.SCENES, **twiml.SCENES})
SCENES.update({**twiml_accounts.SCENES, **twiml_conferences.SCENES, **twiml_storage.SCENES})
SCENES.update({**twiml_limits.SCENES, **twiml_queues.SCENES})
SCENES.update({**queues.SCENES, **queue_settings.SCENES, **campaigns.SCENES})
SCENES.update(dependencies.SCENES)
SCENES.update({**addresses.SCENES, **lists.SCENES, **readiness.SCENES})
SCENES.update(planned_stops.SCENES)
SCENES.update({**speech.SCENES, **conversations.SCENES})
SCENES.update({**diagnoses.SCENES, **shell_calls.SCENES})
SCENES.update(history.SCENES)
SCENES.update(monitoring.SCENES)
SCENES.update(recordings.SCENES)
SCENES.update(recording_faults.SCENES)
SCENES.update(dev_phone.SCENES)
SCENES.update(screens.SCENES)
SCENES.update(torture.SCENES)
SCENES.update(corners.SCENES)
SCENES.update(reloads.SCENES)
SCENES.update(trunk_source.SCENES)
SCENES.update({**recovery.SCENES, **redials.SCENES})
SCENES.update({**office_day.SCENES, **pbx_features.SCENES})
SCENES.update(pbx_phones.SCENES)
SCENES.update(peer_profiles.SCENES)
SCENES.update(auto_relay.SCENES)
SCENES.update(dead_endpoints.SCENES)
SCENES.update(dark.SCENES)
SCENES.update(outages.SCENES)
SCENES.update(upgrades.SCENES)
SCENES.update({**traces.SCENES, **joins.SCENES, **places.SCENES, **captures.SCENES})
SCENES.update({**containers.SCENES, **deployment.SCENES, **example_site.SCENES, **billing.SCENES})
SCENES.update({**failover_times.SCENES, **vip_service.SCENES})
SCENES.update({**cluster_commands.SCENES, **production.SCENES})
APART = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


async def play(binary, name):
    site = Site(binary)
    await SCENES[name](site)
    site.finish()
    os._exit(0)  # without waiting for thousands of connections to be closed


def main(binary, *wanted):
    if os.getpid() == 1:
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        asyncio.run(play(binary, *wanted))
    if binary == "--list":
        return print(*SCENES, sep="\n")
    exact = wanted[:1] == ("--exact",)
    names = [name for name in SCENES if (name in wanted if exact else name.startswith(wanted or ""))]
    user = ["--map-root-user"] if os.geteuid() else []
    failed = not names
    for name in names:
        files, begun = tempfile.mkdtemp(prefix=f"callring-{name}-"), time.monotonic()
        again = [sys.executable, "-u", os.path.abspath(__file__), os.path.abspath(binary), name]
        if subprocess.call(APART + user + again, cwd=files):
            failed = True
            print(f"FAILED {name}: see {files}", flush=True)
        else:
            shutil.rmtree(files)
            print(f"ok {name} ({time.monotonic() - begun:.0f} s)", flush=True)
    sys.exit(failed)


main(*sys.argv[1:])
