// The audio quality of a call: its MOS, and the figures for each direction of each leg.

import { badge, faint, h, number, table } from './dom.js'

/** @typedef {import('./api.js').LegQuality} LegQuality */

/** Below these scores, some and then most listeners are dissatisfied. */
const FAIR_MOS = 4
const POOR_MOS = 3.1

/** @param {number | undefined} mos */
const mosBadge = mos => mos === undefined ? '–' : badge(mos < POOR_MOS ? 'down' : mos < FAIR_MOS ? 'degraded' : 'ok', mos.toFixed(1))

/**
 * @param {number | undefined} value
 * @param {string} unit
 */
const figure = (value, unit) => value === undefined ? '–' : `${value} ${unit}`

/**
 * Summarises a call by its worst direction.
 * @param {LegQuality[]} legs
 */
export function qualitySummary(legs = []) {
  if (legs.some(leg => leg.one_way)) return badge('down', 'one-way')
  const scores = legs.flatMap(leg => [leg.sent.mos ?? [], leg.received.mos ?? []].flat())
  return mosBadge(scores.length ? Math.min(...scores) : undefined)
}

/** @param {LegQuality[]} legs */
export function qualityTable(legs = []) {
  if (!legs.length) return null
  const rows = legs.flatMap(leg => [{ leg, way: 'from', ...leg.sent }, { leg, way: 'to', ...leg.received }])
  return h('div', { id: 'quality', class: 'stacked' },
    h('h3', {}, 'Audio between each endpoint and the media engine'),
    legs.flatMap(leg => leg.problems).map(problem => h('p', {}, badge('down', problem))),
    table(rows, '', {
      Audio: ({ leg, way }) => `${way} ${leg.leg}${leg.peer ? ` (${leg.peer})` : ''}`,
      MOS: row => mosBadge(row.mos),
      Loss: ({ loss_percent: own, reported_loss_percent: reported }) =>
        [figure(own, '%'), reported === undefined || reported === own ? null : h('span', { class: 'faint' }, ` (${reported} % end to end)`)],
      Jitter: row => figure(row.jitter_ms, 'ms'),
      'Round trip': row => figure(row.leg.round_trip_ms, 'ms'),
      Packets: row => number(row.packets),
      Codec: row => row.leg.codec ?? '–'
    }),
    faint('A dash is a figure that neither the engine nor the endpoint has reported.'))
}
