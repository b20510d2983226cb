import type { RequestListener, Server } from 'node:http'

type Headers = Record<string, string>
type OfLeg = { leg?: string }
/** The legs of a join that stay when the other ends. */
type Keep = string | string[]
/** A prompt that could not be played, and why. */
export type PromptFailure = { name: string, error: string }
export type Cause = 'bye' | 'hangup' | 'cancelled' | 'rejected' | 'lost'
export type Inputs = 'none' | 'dtmf' | 'speech' | 'any'
export type AnsweredBy = 'human' | 'machine_start' | 'machine_end_beep' | 'machine_end_silence' | 'machine_end_other' | 'fax' | 'unknown'
/** The options of a machine detection. */
export type Detect = { message_end?: boolean, speech_s?: number, pause_s?: number, silence_s?: number, max_s?: number }
export type Legs = Record<string, 'ringing' | 'dialing' | 'up'>

/** The record of charges. Its times count from `started_ms`. */
export interface Cdr {
  started_ms: number | null, ms: number, events: number, digits_dropped: number, fallbacks: number
  legs_omitted: number, recordings: string[]
  legs: {
    leg: string, incoming: boolean, from: string, to: string, call_id: string | null, peer: string | null
    began_ms: number, answered_ms: number | null, ended_ms: number, status: number, cause: Cause | 'failed'
    queued_ms?: number
  }[]
}

/** One direction of a leg's audio. A figure that is unknown is absent. */
export interface DirectionQuality {
  packets?: number, loss_percent?: number, reported_loss_percent?: number, jitter_ms?: number, mos?: number
}

/** The audio between an endpoint and the media engine. */
export interface LegQuality {
  leg: string, peer?: string, codec?: string, round_trip_ms?: number
  sent: DirectionQuality, received: DirectionQuality, one_way: boolean, problems: string[]
}

/** What each event says. */
export interface Events {
  incoming: { leg: string, from: string, from_name: string | null, to: string, uri: string, call_id: string, source?: string, peer: string | null, user: string | null, headers: Headers }
  ringing: { leg: string, status: number }
  answered: { leg: string, status: number, to: string, queued_call?: string, queued_ms?: number }
  detected: { leg: string, answered_by: AnsweredBy, ms: number, error?: string }
  redialled: { leg: string, number: number, to: string }
  failed: { leg: string, status: number }
  digits: { leg: string, digits: string, why: 'full' | 'end' | 'time' | 'failed', error?: string, prompt_failed?: PromptFailure }
  speech: { leg: string, text: string, confidence?: number, prompt_failed?: PromptFailure }
  played: { leg: string, name: string, ms: number, why: 'end' | 'stopped' | 'failed', prompt_failed?: PromptFailure }
  recorded: { leg: string, name: string, ms: number, digit?: string, why: 'key' | 'time' | 'silence' | 'stopped' | 'left' | 'failed', prompt_failed?: PromptFailure }
  transcribed: { name: string, text: string, last: boolean, error?: string }
  streamed: { leg: string, name?: string, ms: number, why: 'closed' | 'failed' | 'stopped' | 'joined' | 'left', handoff?: string, error?: string }
  conference_joined: { leg: string, room: string, conference_id: string, participants: number }
  conference_started: { leg: string, room: string, conference_id: string }
  conference_left: { leg: string, room: string, ms: number, why: 'left' | 'stopped' | 'joined' | 'removed' | 'ended' | 'full' | 'failed', error?: string }
  conference_ended: { room: string, conference_id: string }
  queued: { leg: string, queue: string, position: number, size: number, max: number, wait_s: number, expected_wait_s: number | null, average_wait_s: number }
  queue_position: { leg: string, queue: string, position: number, size: number, max: number, wait_s: number, expected_wait_s: number | null, average_wait_s: number }
  dequeued: { leg: string, queue: string, ms: number, why: 'connected' | 'full' | 'timeout' | 'stopped' | 'joined' | 'left', agent?: string, taker_call?: string }
  request: { leg: string, method: string, type: string | null, body: string }
  done: { leg: string, command: 'request' | 'transfer', status: number | 'unknown' }
  timer: { name: string }
  signal: { signal_id: string | null, body: any }
  shared: { name: string, value: any, version: string | null, written: boolean, error?: string }
  left: { leg: string, cause: Cause, digits?: string, ago_ms?: number, prompt_failed?: PromptFailure }
  over: { cdr: Cdr, quality?: LegQuality[] }
}

/** Change `state`, or replace it: the next event brings it back. */
export type Event<S = any, E extends keyof Events = keyof Events> = { [K in E]: Events[K] & { event: K } }[E] & {
  call: string, n: number, id: string, try: number, legs: Legs, state: S
  bridged?: Record<string, string>, state_version?: string, refused?: string, fallback?: true
}
export interface Answer<S = any> { state?: S, do?: object[], version?: string }

/** They are done in order once the handler has returned, and wait for nothing. */
export interface Commands {
  /** The caller hears that it rings. */
  ring(): this
  /** Picks up. */
  answer(): this
  /** Refuses the caller: 486 is busy, 404 no such number. */
  reject(status?: number, options?: { headers?: Headers }): this
  /** Calls one target after the other. Leads to `answered` or `failed`, and with `detect` to `detected`. The target `queue:NAME` is the first caller of that queue. */
  dial(to: string | string[], options?: { as?: string, join?: string, keep?: Keep, early_media?: boolean, cut_prompt?: boolean, from?: string, from_name?: string | null, ring_s?: number, on_lost?: 'hangup' | 'redial', headers?: Headers, media?: 'rtp' | 'srtp' | 'webrtc', detect?: Detect }): this
  /** Plays files or URLs in the place of what plays. Leads to `played`. */
  play(sounds: string | string[], options?: OfLeg & { voice?: string, language?: string }): this
  /** Like `play`, with speech that the application's `tts_url` synthesises. */
  say(texts: string | string[], options?: OfLeg & { voice?: string, language?: string }): this
  /** Like `play`, with DTMF digits. `w` is a pause of half a second. */
  dtmf(digits: string, options?: OfLeg): this
  /** Takes keys, or with `speech` also one utterance. Leads to `digits` or `speech`. */
  collect(max?: number, options?: OfLeg & { end?: string, first_s?: number, next_s?: number, secret?: boolean, speech?: boolean, digits?: boolean, language?: string, hints?: string[], pause_s?: number, barge_in?: boolean }): this
  /** Records the call, or one leg. Leads to `recorded`, and with `transcribe` to `transcribed`. */
  record(name?: string, options?: OfLeg & { max_s?: number, silence_s?: number, end?: string, scope?: 'call' | 'leg', channels?: 1 | 2, prompts?: boolean, transcribe?: boolean, language?: string }): this
  /** Pauses the recording or the room with this name, or the call's and the leg's room's. */
  pauseRecording(name?: string | null, options?: OfLeg): this
  /** Continues what `pauseRecording` has paused. */
  resumeRecording(name?: string | null, options?: OfLeg): this
  /** Connects the leg's audio to a bot, two-way unless `listen` is set. With `name` and `listen` it is a listener, which runs beside the leg's other streams and room. Leads to `streamed`. */
  stream(url?: string | string[] | null, options?: OfLeg & { name?: string, listen?: 'inbound' | 'outbound' | 'both', parameters?: Record<string, string>, connect_first?: boolean }): this
  /** Connects the leg to a bot that exchanges text. Leads to `streamed`. */
  conversation(url?: string | string[] | null, options?: OfLeg & { greeting?: string, parameters?: Record<string, string>, connect_first?: boolean, language?: string, tts_language?: string, stt_language?: string, voice?: string, voices?: Record<string, string>, hints?: string[], pause_s?: number, interruptible?: Inputs, greeting_interruptible?: Inputs, report_while_speaking?: Inputs, preemptible?: boolean, digits?: boolean, events?: ('speaker-events' | 'tokens-played')[] }): this
  /** Puts the leg into a room, or changes its options there. null removes `coach` or `bot`. */
  conference(name: string, options?: OfLeg & { muted?: boolean, hold?: boolean, coach?: { call?: string, leg: string } | null, tone?: boolean, music?: string, start_on_entry?: boolean, end_on_exit?: boolean, max?: number, record?: boolean, pass_digits?: boolean, play?: string | string[], bot?: { url?: string | string[], parameters?: Record<string, string> } | null }): this
  /** Puts the leg into a queue. Leads to `queued`, `queue_position` and `dequeued`. */
  enqueue(name: string, options?: OfLeg & { agents?: string | string[], priority?: number, max?: number, max_wait_s?: number, music?: string, strategy?: 'longest_idle' | 'all', ring_s?: number, wrap_up_s?: number, keep?: boolean }): this
  /** Stops one of these, or all. `name` selects one recording or one listener. */
  stop(what?: 'play' | 'collect' | 'record' | 'stream' | 'conference' | 'queue', options?: OfLeg & { name?: string }): this
  /** Sends a SIP request to the phone. Leads to `done`. */
  request(body?: string, options?: OfLeg & { type?: string, method?: 'INFO' | 'MESSAGE' | 'OPTIONS', headers?: Headers }): this
  /** Asks the phone to call somebody else. Leads to `done`. */
  transfer(to: string, options?: OfLeg & { headers?: Headers }): this
  /** Sets a timer, or stops it with null. Leads to `timer`. */
  timer(name: string, seconds: number | null): this
  /** Another call of this application hears `signal`. */
  tell(call: string, body: unknown): this
  /** Reads a shared record, or writes `value`. null removes it. Leads to `shared`. */
  shared(name: string, options?: { value?: unknown, if_version?: string | null, ttl_s?: number }): this
  /** Bridges two legs. When one ends, the other is hung up unless `keep` names it. */
  join(one: string, other: string, options?: { keep?: Keep }): this
  /** The leg is joined to nobody, and hears the `hold` sound. */
  hold(leg?: string): this
  /** Ends one leg, or all. */
  hangup(leg?: string): this
}
export type Call<S = any, E extends keyof Events = keyof Events> = Event<S, E> & Commands

/** The call's state was written by a version that this one does not read. */
export class UnreadableVersion extends Error {}

export class App<S = any> {
  /**
   * `secret` is the text of `secret_file`: events that none of its lines has signed are rejected.
   * `version` marks the states that it writes; `reads` names the other versions that it can read.
   */
  constructor(options?: { secret?: string, version?: string, reads?: string[] })
  /** The first handler whose fields all fit is called. It may be async. */
  on<E extends keyof Events>(event: E, handler: (call: Call<S, E>) => unknown): this
  on<E extends keyof Events>(event: E, fields: Partial<Events[E]>, handler: (call: Call<S, E>) => unknown): this
  /** The answer to one event. */
  step(event: Event<S>): Promise<Answer<S>>
  /** Whether `signature`, the header field Callring-Signature, fits the body and is fresh. */
  isSigned(body: string | Uint8Array, signature?: string | null): boolean
  /** Status and body for a POST, whichever web framework has taken it. */
  respond(body: string | Uint8Array, signature?: string | null): Promise<[number, string]>
  /** For `http.createServer`, or Express before any parser of bodies. */
  listener: RequestListener
  /** Answers over HTTP; by default at 127.0.0.1:9000. */
  serve(port?: number, host?: string): Server
  /** Answers as a worker at `wss://MEMBER:8443/v1/workers/APP`, or the next URL. Fails if the token is refused. */
  work(urls: string | string[], token: string, options?: { slots?: number, ca?: string | Uint8Array }): Promise<never>
}

/** The response to `GET /v1/calls/KEY`. */
export interface CallStatus<S = any> {
  call: string, app: string, from: string, to: string, age_s: number
  status: 'queued' | 'early' | 'answered' | 'confirmed' | 'legless' | 'ending'
  legs?: Legs, bridged?: Record<string, string>, timers?: string[], events?: number, queued?: number
  pending?: { event: string, tries: number } | null, state_version?: string | null, state?: S
}

/** A conference room. A list of rooms omits their `participants`. */
export interface Conference {
  app: string, name: string, id: string, member: string, age_s: number, started: boolean, recorded: boolean, size: number
  /** A node of 0.1.1 reports none of these. */
  recording_paused?: boolean, recordings_stopped?: number, hosted_s?: number
  participants?: { call: string, leg: string, muted: boolean, hold: boolean, bot: boolean, coach: { call: string, leg: string } | null }[]
}

export type AgentState = 'available' | 'ringing' | 'talking' | 'wrapping_up' | 'paused' | 'unreachable' | 'logged_out'

/** A queue, as a list of queues has it. */
export interface Queue {
  app: string, name: string, size: number, max: number
  longest_wait_s: number, average_wait_s: number, expected_wait_s: number | null
  /** The legs that have dialled the queue and wait for a caller. */
  takers: number
  agent_counts: Record<AgentState, number>
  totals: { connected: number, waited_ms: number, left: number, refused: number }
}

/** A queue with its agents, and its callers in the order in which they will be served. */
export interface QueueDetail extends Queue {
  agents: { agent: string, state: AgentState, idle_s: number | null }[]
  callers: { call: string, position: number, priority: number, wait_s: number, assigned: boolean }[]
}

/** The node rejected a request. `status` is the HTTP status. */
export class ApiError extends Error { status: number }

/** A backlog is full (429). The request had no effect; repeat it after `retryAfterS`. */
export class TooManyRequests extends ApiError { retryAfterS: number }

type Idempotent = { idempotencyKey?: string }

/**
 * The API of a cluster, at the URLs of its members, such as `https://node1:8443`. After a 503, a
 * timeout or a broken connection, a request goes to the next member with the same idempotency key,
 * for about `timeoutMs` in total.
 */
export class Api {
  constructor(urls: string | string[], token?: string, options?: { ca?: string | Uint8Array, timeoutMs?: number })
  /** Starts an outbound call and returns its key. Throws `TooManyRequests` if too many calls wait for the trunk. */
  startCall(to: string | string[], options?: Idempotent & { app?: string, state?: unknown, version?: string, wait_s?: number, as?: string, from?: string, from_name?: string | null, ring_s?: number, on_lost?: 'hangup' | 'redial', headers?: Headers, media?: 'rtp' | 'srtp' | 'webrtc', detect?: Detect }): Promise<string>
  /** Ends a call, also one that waits for its trunk. It may have ended already. */
  cancelCall(call: string): Promise<void>
  /** Sends a `signal` event to a call. */
  signal(call: string, body: unknown, options?: Idempotent): Promise<void>
  /** Returns the current state of a call, or null if it does not exist any more. */
  getCall<S = any>(call: string): Promise<CallStatus<S> | null>
  /** Returns the application's calls, oldest first. */
  listCalls(app?: string): Promise<{ calls: CallStatus[], more: boolean }>
  /** Yields the application's events for ever. It misses those during a reconnection. */
  events(app?: string): AsyncGenerator<Partial<Event> & { call: string, event: keyof Events, do?: object[] }, never>
  /** Returns the application's rooms, and the members that did not respond. */
  listConferences(app?: string): Promise<{ conferences: Conference[], unreachable: string[] }>
  /** Returns a room with its participants, or null if it does not exist. */
  getConference(room: string, app?: string): Promise<Conference | null>
  /** Changes a participant, plays prompts to the room, controls its recording, or ends it. A `play` that a member may have received is not repeated. */
  controlConference(room: string, action: 'mute' | 'unmute' | 'hold' | 'unhold' | 'remove' | 'play' | 'end' | 'start_recording' | 'pause_recording' | 'resume_recording' | 'stop_recording', options?: { app?: string, call?: string, leg?: string, prompts?: string | string[] }): Promise<void>
  /** Returns the application's queues. */
  listQueues(app?: string): Promise<{ queues: Queue[] }>
  /** Returns a queue with its agents and 1,000 callers after `skip`, or null if it does not exist. */
  getQueue(queue: string, app?: string, options?: { skip?: number }): Promise<QueueDetail | null>
  /** Logs an agent in, pauses it or logs it out. `agent` is a target of `dial`. */
  setAgent(queue: string, agent: string, state: 'available' | 'paused' | 'logged_out', options?: { app?: string }): Promise<void>
  /** Removes a queue without callers, with its logins, if it exists. */
  deleteQueue(queue: string, app?: string): Promise<void>
}
