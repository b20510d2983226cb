// The Queues panel: the queues, the agents and callers of one of them, and the waiting outbound calls.

import { get, nullOn } from './api.js'
import { badge, faint, h, link, number, span, table } from './dom.js'

/**
 * @typedef {object} Queue
 * @property {string} app
 * @property {string} name
 * @property {number} size
 * @property {number} longest_wait_s
 * @property {number | null} expected_wait_s
 * @property {Record<string, number>} agent_counts
 * @property {{ connected: number, left: number, refused: number }} totals
 */
/** @typedef {{ agent: string, state: string, idle_s: number | null }} Agent */
/** @typedef {{ call: string, position: number, priority: number, wait_s: number, assigned: boolean }} Caller */
/** @typedef {Queue & { agents: Agent[], callers: Caller[] }} QueueDetail */
/** @typedef {{ trunk: string, waiting: number, longest_wait_s: number, calls: number }} Trunk */

const CALLERS_MAX = 100

/** @param {string} state */
const stateName = state => state.replace('_', ' ')

/** @param {Queue} queue */
function agentCounts({ agent_counts }) {
  const counts = Object.entries(agent_counts).filter(([, count]) => count > 0)
  return counts.map(([state, count]) => `${count} ${stateName(state)}`).join(', ') || 'none'
}

/** @param {Agent} agent */
function agentState({ state }) {
  if (state === 'unreachable') return badge('down', state)
  return badge(['paused', 'logged_out'].includes(state) ? '' : 'ok', stateName(state))
}

/** @param {QueueDetail} queue */
const details = queue => h('div', { class: 'participants' },
  h('h3', {}, `${queue.name} (${queue.app})`),
  table(queue.agents, 'No agents are logged in.', {
    Agent: ({ agent }) => agent,
    State: agentState,
    Idle: ({ idle_s }) => idle_s === null ? null : span(idle_s)
  }),
  table(queue.callers, 'No callers.', {
    Position: ({ position }) => number(position),
    Call: ({ call }) => link(call, { key: call }),
    Priority: ({ priority }) => number(priority),
    Wait: ({ wait_s }) => span(wait_s),
    Stage: ({ assigned }) => assigned ? 'assigned' : 'waiting'
  }),
  queue.size > CALLERS_MAX ? faint(`Only the first ${CALLERS_MAX} callers are shown.`) : null)

/** @param {Trunk[]} trunks */
const outboundCalls = trunks => h('div', {},
  h('h3', {}, 'Outbound calls that wait for a trunk'),
  table(trunks, 'No outbound call waits.', {
    Trunk: ({ trunk }) => trunk,
    Waiting: ({ waiting }) => number(waiting),
    'Longest wait': ({ longest_wait_s }) => span(longest_wait_s),
    Calls: ({ calls }) => number(calls)
  }))

/** @param {Record<string, string>} query Its `app` and `name` select the queue whose details are shown. */
export async function queueList(query) {
  /** @type {{ queues: Queue[], trunks: Trunk[] }} */
  const { queues, trunks } = await get('queues')
  const selected = queues.find(({ app, name }) => app === query.app && name === query.name) ?? queues.at(0)
  /** @type {QueueDetail | null | undefined} */
  const detail = selected &&
    await get('queues/show', { app: selected.app, name: selected.name, limit: String(CALLERS_MAX) }).catch(nullOn(404))

  return [
    table(queues, 'No queues.', {
      Queue: ({ app, name }) => h('a', { href: `#queues?${new URLSearchParams({ app, name })}` }, name),
      Application: queue => queue.app,
      Callers: queue => number(queue.size),
      'Longest wait': queue => queue.size ? span(queue.longest_wait_s) : null,
      'Expected wait': queue => queue.expected_wait_s === null ? null : span(queue.expected_wait_s),
      Agents: agentCounts,
      Connected: queue => number(queue.totals.connected),
      Left: queue => number(queue.totals.left),
      Refused: queue => number(queue.totals.refused)
    }),
    detail ? details(detail) : null,
    outboundCalls(trunks)
  ]
}
