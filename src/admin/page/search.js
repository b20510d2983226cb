// The results of the search on the Calls panel: the active calls, and the history of ended ones.

import { get, getReasons } from './api.js'
import { badge, duration, faint, h, link, missingMembers, span, table } from './dom.js'
import { outcome, party, time } from './outcomes.js'
import { qualitySummary } from './quality.js'

/** @typedef {import('./api.js').End} End */
/** @typedef {import('./api.js').Reasons} Reasons */
/** @typedef {Record<string, string>} Query The criteria in the page's URL. Times are local. */
/**
 * @typedef {object} ListedCall A row of /v1/calls.
 * @property {string} key
 * @property {string} from
 * @property {string} to
 * @property {string} state
 * @property {boolean} flow_lost
 * @property {number} age_s
 * @property {string} app
 * @property {number} legs
 * @property {string} owner
 * @property {string[]} replicas
 * @property {{ state: string, member: string }[]} [streams]
 */
/** @typedef {{ calls: { key: string, at_us: number, end: End }[], next: string | null, unreachable: string[] }} History */

const PAGE_SIZE = '25'

/**
 * @param {Query} query
 * @param {string[]} names
 * @returns {Query}
 */
const pick = (query, names) => Object.fromEntries(Object.entries(query).filter(([name]) => names.includes(name)))

/** @param {string} local A minute in the browser's time zone. */
const inUtc = local => Number.isNaN(Date.parse(local)) ? local : `${new Date(local).toISOString().slice(0, 16)}Z`

/** @param {Query} query */
export async function activeCallList(query) {
  if (query.reason || query.mos_below) return [faint('Only ended calls have a reason and a final MOS.')]

  const filter = { ...pick(query, ['number', 'peer', 'owner', 'state']), running: String(!query.state) }
  /** @type {{ calls: ListedCall[], more: boolean, unreachable: string[] }} */
  const { calls, more, unreachable } = await get('calls', filter)
  const leastAgeS = query.until ? (Date.now() - Date.parse(query.until)) / 1000 - 60 : 0
  const rows = calls.filter(one => one.age_s >= leastAgeS)
  const hasStreams = rows.some(one => one.streams?.length)
  return [
    ...Object.entries(pick(query, ['owner', 'state'])).map(([name, value]) => faint(`Filter: ${name} is ${value}.`)),
    table(rows, more ? `None of the newest ${calls.length} calls matches.` : 'No calls.', {
      From: one => link(one.from || one.key, { ...query, key: one.key }),
      To: one => one.to,
      State: one => badge(one.flow_lost ? 'connection lost' : one.state),
      Age: one => span(one.age_s),
      Application: one => one.app,
      Legs: one => one.legs,
      Owner: one => one.owner,
      Replicas: one => one.replicas.join(' '),
      ...hasStreams && { Stream: one => one.streams?.map(it => `${it.state} at ${it.member}`).join(', ') ?? '' }
    }),
    more ? faint(`Only the newest ${calls.length} calls are listed; narrow the search.`) : null,
    missingMembers(unreachable)
  ]
}

/** @param {Query} query */
export async function pastCallList(query) {
  const criteria = pick(query, ['number', 'since', 'until', 'peer', 'reason', 'mos_below'])
  const times = Object.entries(pick(query, ['since', 'until'])).map(([name, local]) => [name, inUtc(local)])
  const parameters = { ...criteria, ...pick(query, ['before']), ...Object.fromEntries(times), limit: PAGE_SIZE }
  /** @type {[Reasons, History]} */
  const [reasons, { calls, next, unreachable }] = await Promise.all([getReasons(), get('history', parameters)])

  const pages = [query.before ? link('Latest calls', criteria) : null, next ? link('Earlier calls', { ...criteria, before: next }) : null]
  return [
    table(calls, 'Nothing found.', {
      Ended: one => link(time(one.at_us), { ...query, key: one.key }),
      From: ({ end }) => [party(end.parties[0]), faint(end.source_peer ?? end.legs[0]?.remote.replace(/^0\.0\.0\.0:0$/, ''))],
      To: ({ end }) => [party(end.parties[1]), faint(end.destination_peer)],
      Status: ({ end }) => [end.legs[0]?.status || '–', faint(end.method ?? duration(end.duration_ms))],
      Reason: ({ end }) => outcome(end, reasons),
      'Ended by': ({ end }) => end.ended_by ?? '–',
      MOS: ({ end }) => qualitySummary(end.quality)
    }),
    pages.some(Boolean) ? h('p', { class: 'pages' }, pages) : null,
    missingMembers(unreachable)
  ]
}
