import type { Answer, AnsweredBy, App, Detect, Event, Events, Legs } from './index.js'

type Application<S> = App<S> | ((event: Event<S>) => Answer<S> | Promise<Answer<S>>)

/** A call without a server. The test is the phones and the clock; each sound takes one second. */
export class FakeCall<S = any> {
  private constructor()
  /** Starts an incoming call. The prompts in `missing` cannot be played. Calls with the same object as `shared` share records. */
  static incoming<S>(app: Application<S>, fields?: Partial<Events['incoming']> & { missing?: string[], cut_prompts?: boolean, shared?: object }): Promise<FakeCall<S>>
  /** It is begun from outside, by this body of `POST /v1/calls`. */
  static ordered<S>(app: Application<S>, order: { to: string | string[], as?: string, from?: string, detect?: Detect, state?: S }, options?: { missing?: string[], cut_prompts?: boolean, shared?: object }): Promise<FakeCall<S>>
  /** The sounds of each leg. */
  readonly heard: Record<string, string[]>
  readonly dialled: string[]
  readonly legs: Legs
  /** The legs that talk to another. */
  readonly joined: string[]
  readonly shared: Record<string, { value: any, version: string }>
  readonly state: S
  readonly events: Event<S>[]
  readonly commands: object[]
  readonly over: boolean
  /** The arguments of each leg's current `stream` command without a name. Those of a `conversation` command have `conversation`. */
  readonly streams: Record<string, { url?: string | string[], listen?: string, parameters?: Record<string, string>, conversation?: true, greeting?: string }>
  /** The arguments of the named streams of each leg that has any, by name. */
  readonly listeners: Record<string, Record<string, { name: string, url?: string | string[], listen: string, parameters?: Record<string, string> }>>
  /** The call's recordings by name. One is `waiting` for a prompt or an answer. */
  readonly recordings: Record<string, 'running' | 'paused' | 'waiting'>
  /** The recorded rooms by name. */
  readonly roomRecordings: Record<string, 'running' | 'paused'>
  /**
   * The sorted sources of the audio that each receiver gets now, without prompts and music. A leg
   * appears under its name, its bot or unnamed stream as `bot:LEG`, a listener as
   * `listener:LEG:NAME`, and the legs of other calls as the source `guest`.
   */
  readonly hears: Record<string, string[]>
  /** The digits that each leg has got through `pass_digits`. */
  readonly passedDigits: Record<string, string>
  /** The leg's bot, or its listener with this name, closes the stream normally. */
  closeStream(leg?: string, options?: { name?: string }): Promise<void>
  /** That stream is given up. */
  failStream(leg?: string, error?: string, options?: { name?: string }): Promise<void>
  /** The bot of the leg's conversation sends `end` with this `handoffData`. */
  handOver(data?: string, leg?: string): Promise<void>
  /** The API applies this action to the room. */
  controlRecording(room: string, action: 'start_recording' | 'pause_recording' | 'resume_recording' | 'stop_recording'): Promise<void>
  /** The options of each leg that is in a room. */
  readonly conferences: Record<string, Record<string, any>>
  /** A leg of another call enters the room, with the default options. */
  guestEnters(room: string): Promise<void>
  /** Such a leg leaves the room. */
  guestLeaves(room: string): Promise<void>
  /** The room is ended through the API, or by the exit of a guest. */
  endConference(room: string): Promise<void>
  /** The leg is removed from its room through the API. */
  removeFromConference(leg?: string): Promise<void>
  /** The arguments of `enqueue` of each leg that waits. */
  readonly queues: Record<string, Record<string, any>>
  /** The leg, which is the last in its queue, gets this position. */
  moveInQueue(position: number, leg?: string): Promise<void>
  /** The leg's queue turns out to be full. */
  fillQueue(leg?: string): Promise<void>
  /** An agent that the queue has rung for the leg answers. */
  connectAgent(agent?: string, leg?: string): Promise<void>
  press(keys: string, leg?: string): Promise<void>
  /** The leg speaks, and the recogniser returns `text`. An empty text stands for a cough. */
  speak(text: string, leg?: string, options?: { confidence?: number }): Promise<void>
  /** The leg speaks, and the recogniser fails. */
  failSpeech(leg?: string, error?: string): Promise<void>
  /** The recordings that have ended and await their text. `over` waits for them. */
  readonly transcribing: string[]
  /** The recogniser returns a part of a recording in `transcribing`, by default of the first. */
  transcribe(text: string, name?: string, options?: { last?: boolean }): Promise<void>
  /** That transcription is given up. */
  failTranscription(name?: string, error?: string): Promise<void>
  /** The phone that is dialled answers, or the queue that is dialled has a caller. */
  pickUp(leg?: string): Promise<void>
  /** The machine detection of a leg that has answered gets this result. */
  detect(answeredBy: AnsweredBy, leg?: string): Promise<void>
  /** It says no; the next target is dialled. */
  refuse(leg?: string, status?: number): Promise<void>
  hangUp(leg?: string): Promise<void>
  signal(body: unknown): Promise<void>
  /** Any other event: `ringing`, `request`, `done`. */
  send<E extends keyof Events>(event: E, fields: Events[E]): Promise<void>
  /** Time passes: sounds end, timers go off, phones ring in vain. */
  wait(seconds: number): Promise<void>
  /** Like `wait`, but nobody speaks, so a recording with `silence_s` ends. */
  staySilent(seconds: number): Promise<void>
}
