// Phone applications for callring: a function per event, which keeps nothing itself.
// index.d.ts says what each thing is for.
'use strict'
const crypto = require('node:crypto')
const http = require('node:http')
const { Api, ApiError, TooManyRequests } = require('./api.js')
const { work } = require('./worker.js')

const EVENTS = ['incoming', 'ringing', 'answered', 'redialled', 'failed', 'digits', 'played', 'recorded',
  'streamed', 'request', 'done', 'timer', 'signal', 'shared', 'left', 'over',
  'conference_joined', 'conference_started', 'conference_left', 'conference_ended', 'speech', 'transcribed',
  'detected', 'queued', 'queue_position', 'dequeued']
const QUESTION_MAX = 1 << 17
const SIGNATURE_AGE_S = 300

class UnreadableVersion extends Error {}

class Call {
  commands = []
  bridged = {}

  constructor(event) { Object.assign(this, event) }

  #do(command) {
    this.commands.push(command)
    return this
  }

  #connect(verb, url, options) {
    if (url && typeof url === 'object' && !Array.isArray(url)) throw new TypeError(`${verb}: expected URLs or null before the options`)
    return this.#do({ [verb]: { url: url ?? undefined, ...options } })
  }

  ring() { return this.#do({ ring: {} }) }
  answer() { return this.#do({ answer: {} }) }
  reject(status, options) { return this.#do({ reject: { status, ...options } }) }
  dial(to, options) { return this.#do({ dial: { to, ...options } }) }
  play(sounds, options) { return this.#do({ play: sounds, ...options }) }
  say(texts, options) { return this.#do({ say: texts, ...options }) }
  dtmf(digits, options) { return this.#do({ dtmf: digits, ...options }) }
  collect(max, options) { return this.#do({ collect: { max, ...options } }) }
  record(name, options) { return this.#do({ record: { name, ...options } }) }
  pauseRecording(name, options) { return this.#do({ pause_recording: { name: name ?? undefined, ...options } }) }
  resumeRecording(name, options) { return this.#do({ resume_recording: { name: name ?? undefined, ...options } }) }
  stream(url, options) { return this.#connect('stream', url, options) }
  conversation(url, options) { return this.#connect('conversation', url, options) }
  conference(name, options) { return this.#do({ conference: { name, ...options } }) }
  enqueue(name, options) { return this.#do({ enqueue: { name, ...options } }) }
  stop(what, options) { return this.#do({ stop: { what, ...options } }) }
  request(body, options) { return this.#do({ request: { body, ...options } }) }
  transfer(to, options) { return this.#do({ transfer: { to, ...options } }) }
  timer(name, seconds) { return this.#do({ timer: { [name]: seconds } }) }
  tell(call, body) { return this.#do({ tell: { call, body } }) }
  shared(name, options) { return this.#do({ shared: { name, ...options } }) }
  join(one, other, options) { return this.#do({ join: [one, other], ...options }) }
  hold(leg) { return this.#do({ hold: { leg } }) }
  hangup(leg) { return this.#do({ hangup: { leg } }) }
}

class App {
  #secrets
  #versions
  #handlers = []

  constructor(options = {}) {
    // A variable of the environment that is not set must not switch the check off.
    if ('secret' in options && !options.secret?.trim()) throw new TypeError('the secret is empty')
    this.#secrets = options.secret?.split('\n').map(line => line.trim()).filter(Boolean)
    this.#versions = options.version && [options.version, ...options.reads ?? []]
  }

  on(event, fields, handler) {
    if (!EVENTS.includes(event)) throw new TypeError(`no event '${event}'; there are ${EVENTS.join(', ')}`)
    this.#handlers.push(handler ? [{ event, ...fields }, handler] : [{ event }, fields])
    return this
  }

  async step(event) {
    const written = event.state_version
    if (written && this.#versions?.includes(written) === false) throw new UnreadableVersion(written)
    if (event.refused) console.error(`callring has refused the answer to ${event.event}: ${event.refused}`)
    const fits = ([fields]) => Object.entries(fields).every(([name, value]) => event[name] === value)
    const handler = this.#handlers.find(fits)?.[1]
    if (!handler) return {} // the state stays that of the version which wrote it
    const call = new Call(event)
    await handler(call)
    return { state: call.state, do: call.commands, version: this.#versions?.[0] }
  }

  isSigned(body, signature) {
    if (!this.#secrets) return true
    const parts = (signature ?? '').split(',').map(part => part.trim().split('='))
    const at = Object.fromEntries(parts).t
    if (!(Math.abs(Date.now() / 1000 - at) <= SIGNATURE_AGE_S)) return false
    const valid = this.#secrets.map(secret => crypto.createHmac('sha256', secret).update(`${at}.`).update(body).digest())
    const macs = parts.filter(([name]) => name === 'v1').map(([, mac]) => Buffer.from(mac ?? '', 'hex'))
    return valid.some(own => macs.some(mac => mac.length === own.length && crypto.timingSafeEqual(mac, own)))
  }

  async respond(body, signature) {
    return this.#respond(body, signature, false)
  }

  async #respond(body, signature, namesErrors) {
    if (!this.isSigned(body, signature)) return [401, '']
    try {
      return [200, JSON.stringify(await this.step(JSON.parse(Buffer.from(body))))]
    } catch (error) {
      if (error instanceof UnreadableVersion) return [421, '']
      console.error('a handler has failed:', error)
      return [500, namesErrors ? String(error?.stack ?? error).split('\n', 2).join(' ') : '']
    }
  }

  listener = (request, response) => {
    if (!(request.headers['content-length'] <= QUESTION_MAX)) return response.writeHead(413).end()
    const parts = []
    request.on('data', part => parts.push(part)).on('end', async () => {
      // `callring dev` shows a handler's exception. No other machine may learn of it.
      const namesErrors = 'callring-debug' in request.headers && request.socket?.remoteAddress === '127.0.0.1'
      const event = [Buffer.concat(parts), request.headers['callring-signature']]
      const [status, body] = await (namesErrors ? this.#respond(...event, true) : this.respond(...event))
      response.writeHead(status, { 'Content-Type': 'application/json' }).end(body)
    })
  }

  serve(port = 9000, host = '127.0.0.1') {
    return http.createServer(this.listener).listen(port, host)
  }

  work(urls, token, { slots = 32, ca } = {}) {
    return work([urls].flat(), token, ca, { slots, versions: this.#versions }, event => this.step(event))
  }
}

module.exports = { Api, ApiError, App, TooManyRequests, UnreadableVersion }
