// The plots of calls, failures and MOS over the last hours. A column links to its calls.

import { get } from './api.js'
import { faint, h, localTime, missingMembers, number } from './dom.js'

/** @typedef {{ at_us: number, calls: number, failures: number, mos?: number }} Interval */
/** @typedef {{ interval_s: number, intervals: Interval[], unreachable: string[] }} Activity */

const DEFAULT_HOURS = '6'
const RANGES = { 1: '1 hour', 6: '6 hours', 24: '24 hours', 168: '7 days' }
const MOS_MAX = 4.5
/** The members count all calls of the range, so the plots are renewed less often than the lists. */
const RENEWAL_MS = 10000
const HEIGHT = 100

/** @type {{ hours: string, at: number, activity: Activity } | undefined} */
let cached

/** @param {string} hours */
async function getActivity(hours) {
  if (cached?.hours !== hours || Date.now() - cached.at > RENEWAL_MS) {
    cached = { hours, at: Date.now(), activity: await get('activity', { hours }) }
  }
  return cached.activity
}

/** @param {number} us */
const minute = us => localTime(us).slice(0, 16)

/**
 * @param {Activity} activity
 * @param {object} plot
 * @param {string} plot.title
 * @param {string} plot.summary
 * @param {string} plot.tone The CSS class of its columns.
 * @param {(interval: Interval) => number | undefined} plot.value
 * @param {number} [plot.top] The end of the scale, instead of the highest value.
 */
function columns({ intervals, interval_s }, { title, summary, tone, value, top }) {
  const scale = top ?? Math.max(1, ...intervals.map(one => value(one) ?? 0))
  const bars = intervals.flatMap((interval, x) => {
    const amount = value(interval)
    if (!amount) return []
    const height = Math.max(2, HEIGHT * amount / scale)
    const range = { since: minute(interval.at_us), until: minute(interval.at_us + interval_s * 1e6 - 1) }
    return h('rect', { x: x + 0.1, y: HEIGHT - height, width: 0.8, height, 'data-href': `#calls?${new URLSearchParams(range)}` },
      h('title', {}, `${range.since}: ${number(amount)}`))
  })
  const frame = { viewBox: `0 0 ${intervals.length} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title}: ${summary}` }
  return h('figure', { class: 'plot' },
    h('figcaption', {}, h('span', { class: 'faint' }, title), h('b', {}, summary)),
    h('small', {}, number(scale)),
    h('svg', { ...frame, class: tone }, bars),
    h('div', { class: 'axis' }, h('small', {}, minute(intervals[0].at_us).slice(5)), h('small', {}, 'now')))
}

/** @param {{ hours?: string }} query */
export async function activityPlots({ hours = DEFAULT_HOURS }) {
  const activity = await getActivity(hours)
  /** @param {'calls' | 'failures'} name */
  const total = name => number(activity.intervals.reduce((sum, one) => sum + one[name], 0))
  const scores = activity.intervals.flatMap(one => one.mos ?? [])
  const ranges = Object.entries(RANGES).map(([value, name]) => h('a', { href: `#overview?hours=${value}`, 'aria-current': value === hours }, name))
  return [
    h('h2', {}, 'Ended calls', h('span', { class: 'ranges' }, ranges)),
    h('div', { class: 'plots' },
      columns(activity, { title: 'Calls', summary: total('calls'), tone: 'neutral', value: one => one.calls }),
      columns(activity, { title: 'Failures', summary: total('failures'), tone: 'bad', value: one => one.failures }),
      columns(activity, {
        title: 'Mean MOS', summary: scores.length ? `${number(Math.min(...scores))} at worst` : 'not measured', tone: 'neutral', value: one => one.mos, top: MOS_MAX
      })),
    faint(`Each column covers ${activity.interval_s / 60} min. Click one for its calls.`),
    missingMembers(activity.unreachable)
  ]
}
