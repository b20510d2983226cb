// The table of peers, with the results of their OPTIONS pings and registrations.

import { get } from './api.js'
import { badge, faint, h, link, missingMembers, number, span, table } from './dom.js'

/** @typedef {{ name: string, state: string, calls: number, max_calls: number | null, answered_ms: number | null, up: string[], down: string[] }} Peer */
/** @typedef {{ name: string, owner: string | null, state: string, left_s: number | null, next_s: number | null, error: string | null }} Duty */
/** @typedef {{ peer: string, address: string, calls: number, draining: boolean }} Server */

/** @param {Peer} peer */
function optionsState({ state, answered_ms, up, down }) {
  if (state === 'unasked') return h('span', { class: 'faint' }, 'not monitored')
  if (state === 'up' && answered_ms === null) return [badge('unknown'), faint(`no response yet from ${up.join(', ')}`)]
  const addresses = [up.length && `reachable: ${up.join(', ')}`, down.length && `unreachable: ${down.join(', ')}`]
  return [badge(state, state === 'partly' ? 'partly up' : state), faint(addresses.filter(Boolean).join(' · '))]
}

/** @param {Duty} duty */
function registrationState({ owner, state, left_s, next_s, error }) {
  const failed = state === 'failed'
  const label = left_s
    ? badge(failed ? 'degraded' : 'ok', failed ? 'registered, but the refresh failed' : 'registered')
    : badge(failed ? 'down' : 'pending', failed ? 'not registered' : 'registering')
  const details = [error, left_s && `expires in ${span(left_s)}`, failed && next_s && `next attempt in ${span(next_s)}`, owner && `sent by ${owner}`]
  return [label, faint(details.filter(Boolean).join(' · '))]
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => string} keyOf
 */
function groupBy(items, keyOf) {
  /** @type {Map<string, T[]>} */
  const groups = new Map()
  for (const item of items) groups.set(keyOf(item), [...groups.get(keyOf(item)) ?? [], item])
  return groups
}

export async function trunkList() {
  /** @type {[{ peers: Peer[], unreachable: string[] }, { duties: Duty[] }, { servers: Server[] }]} */
  const [{ peers, unreachable }, { duties }, { servers }] = await Promise.all([get('peers'), get('duties'), get('peers/servers')])
  const dutiesByName = groupBy(duties, one => one.name)
  const drained = groupBy(servers.filter(one => one.draining), one => one.peer)
  /** @param {Peer} peer */
  const registrations = peer => dutiesByName.get(`register:${peer.name}`) ?? []
  /** @param {Peer} peer */
  const isFailing = peer => peer.down.length > 0 || registrations(peer).some(one => one.state === 'failed')
  peers.sort((a, b) => Number(isFailing(b)) - Number(isFailing(a)))
  return [table(peers, 'No [[peer]] is configured.', {
    Peer: one => link(one.name, { peer: one.name }),
    OPTIONS: one => [optionsState(one), (drained.get(one.name) ?? [])
      .map(server => faint(`draining: ${server.address}, with ${number(server.calls)} calls`))].flat(),
    Registration: one => registrations(one).length ? registrations(one).flatMap(registrationState) : '–',
    Calls: one => one.max_calls === null ? number(one.calls) : `${number(one.calls)} of ${number(one.max_calls)}`
  }), missingMembers(unreachable)]
}
