// The lists of calls that have failed and of requests that were rejected, with their reason codes.

import { get } from './api.js'
import { badge, faint, h, link, localTime, missingMembers, prose, table } from './dom.js'

/** @typedef {import('./api.js').End} End */
/** @typedef {import('./api.js').Entry} Entry */
/** @typedef {import('./api.js').Failure} Failure */
/** @typedef {import('./api.js').Reasons} Reasons */

/** The most that the API returns. */
const LIMIT = 100
/** The rows of each list on the overview, until the user asks for all. */
const ROWS = 8

/** @param {number} us */
export const time = us => h('time', {}, localTime(us).slice(5))

/** @param {string} uri */
export const party = uri => uri.replace(/^sip:/, '') || '–'

/**
 * Returns the entry with the call's end. Without one, it returns the latest rejected request.
 * @param {Entry[]} entries
 */
export function finalEntry(entries) {
  const ends = entries.flatMap(({ end, ...entry }) => end ? [{ ...entry, end }] : [])
  return ends.filter(one => !one.end.method).at(-1) ?? ends.at(-1)
}

/**
 * Shows a reason code and its meaning.
 * @param {End} end
 * @param {Reasons} reasons
 */
export function outcome({ reason, text }, reasons) {
  if (!reason) return [faint('The member that ended it runs a version without reason codes.')]
  return [badge(reasons[reason]?.is_failure === false ? 'ok' : 'down', reason), faint(prose(text ?? reasons[reason]?.text ?? ''))]
}

/**
 * Merges the failures that differ only in time and source port into the latest of them, so that
 * one endpoint's retries do not fill the list.
 * @param {Failure[]} failures Latest first.
 */
function mergeRepeats(failures) {
  /** @type {Map<string, Failure & { count: number }>} */
  const merged = new Map()
  for (const one of failures) {
    const id = JSON.stringify([one.method, one.from, one.to, one.source.replace(/:\d+$/, ''), one.status, one.reason, one.ended_by, one.text])
    const latest = merged.get(id) ?? { ...one, count: 0 }
    latest.count++
    merged.set(id, latest)
  }
  return [...merged.values()]
}

/**
 * @param {Failure[]} failures
 * @param {string} none
 * @param {boolean} showAll Whether to list every failure in a row of its own.
 */
function failureTable(failures, none, showAll) {
  const rows = showAll ? failures.map(one => ({ ...one, count: 1 })) : mergeRepeats(failures).slice(0, ROWS)
  const all = failures.length < LIMIT ? `Show all ${failures.length}` : `Show the latest ${LIMIT}`
  return [table(rows, none, {
    Time: one => [link(time(one.at_us), { key: one.key }), one.count > 1 ? faint(`${one.count} times`) : null],
    From: one => [party(one.from), faint(one.source.replace(/^0\.0\.0\.0:0$/, ''))],
    To: one => party(one.to),
    Status: one => [one.status || '–', one.is_call ? null : faint(one.method)],
    Reason: one => [badge('down', one.reason), faint(prose(one.text))],
    'Ended by': one => one.ended_by
  }), rows.length < failures.length ? faint(h('a', { href: '#overview?all=1' }, all)) : null]
}

/** @param {{ all?: string }} query */
export async function failureList({ all }) {
  /** @type {{ failures: Failure[], unreachable: string[] }} */
  const { failures, unreachable } = await get('failures', { limit: String(LIMIT) })
  return [
    h('div', { id: 'failed-calls' }, h('h2', {}, 'Recent failed calls'),
      failureTable(failures.filter(one => one.is_call), 'No failed calls.', Boolean(all))),
    h('div', { id: 'rejected-requests' }, h('h2', {}, 'Recent rejected requests'),
      failureTable(failures.filter(one => !one.is_call), 'No rejected requests.', Boolean(all))),
    missingMembers(unreachable),
    faint('Click a row for its ladder diagram. The Calls panel searches all ended calls.')
  ]
}
