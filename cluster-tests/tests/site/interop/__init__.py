"""Scenarios with baresip, Linphone, PJSIP and JsSIP against nodes without a virtual IP."""

from . import browsers, failover, joined_calls, pairings, registered, transfer_table, trunks

SCENES = {
    f"phone-{name}": scene
    for module in (browsers, failover, joined_calls, pairings, registered, transfer_table, trunks)
    for name, scene in module.SCENES.items()
}
