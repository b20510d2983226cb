"""Scenes with applications that run elsewhere, without sound. `app-*` take seconds; `full-app-*` are the
same at full size, and the measurements. Nodes are on loopback, so that an application can be beside them."""

from . import call_status, client_failover, outages, outside, shared_records, speed, urls, workers

SCENES = {**outages.SCENES, **outside.SCENES, **urls.SCENES, **workers.SCENES, **speed.SCENES, **call_status.SCENES}
SCENES.update({**client_failover.SCENES, **shared_records.SCENES})
