// The client of the admin API, and the types of the responses that the modules use.

/**
 * @typedef {object} Failure A row of /v1/failures.
 * @property {string} key
 * @property {number} at_us
 * @property {boolean} is_call
 * @property {string} method
 * @property {string} from
 * @property {string} to
 * @property {string} source
 * @property {number} status
 * @property {string} reason
 * @property {string} ended_by
 * @property {string} text
 */
/**
 * @typedef {object} End The end of a call, or a rejected request if it has a `method`.
 * @property {string} call_id
 * @property {[string, string]} parties
 * @property {string} app
 * @property {number} duration_ms
 * @property {number} takeovers
 * @property {Leg[]} legs
 * @property {string | null} reason
 * @property {string | null} ended_by
 * @property {string} [method]
 * @property {string} [text]
 * @property {string} [source_peer]
 * @property {string} [destination_peer]
 * @property {LegQuality[]} [quality]
 */
/** @typedef {{ packets?: number, loss_percent?: number, reported_loss_percent?: number, jitter_ms?: number, mos?: number }} DirectionQuality */
/**
 * @typedef {object} LegQuality
 * @property {string} leg
 * @property {string} [peer]
 * @property {string} [codec]
 * @property {number} [round_trip_ms]
 * @property {DirectionQuality} sent
 * @property {DirectionQuality} received
 * @property {boolean} one_way
 * @property {string[]} problems
 */
/** @typedef {{ remote: string, status: number, why: string }} Leg */
/**
 * @typedef {object} Message
 * @property {boolean} sent
 * @property {string} transport
 * @property {string} remote
 * @property {string} call_id
 * @property {string} title
 * @property {[string, string] | null} begins
 * @property {{ text: string } | { base64: string }} sip
 */
/**
 * @typedef {{ step: 'born', app: string }
 *   | { step: 'stood', after_us: number }
 *   | { step: 'released', what: string, held_us: number, copies: string[] }
 *   | { step: 'dropped', what: string }
 *   | { step: 'took_over', silent: string | null, stored: boolean }
 *   | { step: 'missed', remote: string, what: string }
 *   | { step: 'reason', remote: string, text: string }
 *   | { step: 'stream', text: string }
 *   | { step: 'redial', number: number, stage: string, server: string | null }
 *   | { step: 'yielded' | 'told_to_hang_up' | 'flow_lost' }} Step
 */
/**
 * @typedef {{ kind: 'routed', route: string }
 *   | { kind: 'dialled', target: string, peer: string | null }
 *   | { kind: 'skipped', target: string, peer: string }
 *   | { kind: 'response', remote: string | null, status: number | null }
 *   | { kind: 'answered' }
 *   | { kind: 'hold', is_outgoing: boolean, is_held: boolean }
 *   | { kind: 'transfer', method: string, by: string, to: string, status: number }
 *   | { kind: 'hung_up', is_outgoing: boolean }
 *   | { kind: 'webhook', event: string, commands: string[], took_ms: number }
 *   | { kind: 'engine_lost', engine: string, is_draining: boolean }
 *   | { kind: 'prompt', name: string | null }} CallEvent
 */
/** @typedef {{ at_us: number, member: string, text: string, count: number }} CallError */
/** @typedef {{ at_us: number, member: string, boot: number, serial: number, message?: Message, step?: Step, event?: CallEvent, end?: End }} Entry */
/** @typedef {{ calls: { key: string, entries: Entry[], errors?: CallError[] }[], more: boolean, unreachable: string[] }} Trace */
/** @typedef {Record<string, { text: string, is_failure: boolean } | undefined>} Reasons */

/** How long the node may take to respond. */
export const SILENCE_MS = 10000

/** An error response of the admin API. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status
   */
  constructor(message, status) {
    super(message)
    this.status = status
  }
}

/**
 * @param {string} path Relative to /v1/.
 * @param {AbortSignal} signal
 */
export async function ask(path, signal) {
  /** @type {HeadersInit} */
  const headers = sessionStorage.token ? { Authorization: `Bearer ${sessionStorage.token}` } : {}
  const response = await fetch(`v1/${path}`, { headers, signal, cache: 'no-store' })
  if (!response.ok) throw new ApiError((await response.json()).error, response.status)
  return response
}

/**
 * @param {string} path Relative to /v1/.
 * @param {Record<string, string>} query
 */
export const get = async (path, query = {}) => (await ask(`${path}?${new URLSearchParams(query)}`, AbortSignal.timeout(SILENCE_MS))).json()

/**
 * Returns a handler for `catch` that turns one error status into null.
 * @param {number} status
 * @returns {(error: unknown) => null}
 */
export const nullOn = status => error => {
  if (error instanceof ApiError && error.status === status) return null
  throw error
}

/** @type {Reasons | undefined} */
let reasons

/**
 * Returns the meaning of each reason code.
 * @returns {Promise<Reasons>}
 */
export async function getReasons() {
  return reasons ??= await (await fetch('reasons.json', { signal: AbortSignal.timeout(SILENCE_MS) })).json()
}
