// A SIP phone with one registration and one call at a time.

import { CallAudio } from './audio.js'
import { ask } from './http.js'
import { Connection, Dialog, token, uriOf } from './sip.js'

/** @typedef {import('./sip.js').Message} Message */
/** @typedef {import('./sip.js').Fields} Fields */

/**
 * @typedef {object} Call
 * @property {'calling' | 'ringing' | 'answering' | 'up'} stage
 * @property {Dialog} dialog
 * @property {Message} [invite]
 * @property {Message} [ack]
 * @property {CallAudio} [audio]
 * @property {Promise<void>} steps Its SDP exchanges, which must not overlap.
 */

/**
 * @typedef {object} PhoneOptions
 * @property {string} websocket
 * @property {string} domain
 * @property {string} name
 * @property {(status: string) => void} onChange
 * @property {(text: string) => void} notify Shows a problem.
 */

// A hidden tab runs its timers once a minute.
const EXPIRES_S = 180
const REFRESH_MS = 50_000
const ALLOW = 'INVITE, ACK, CANCEL, BYE, UPDATE, OPTIONS, INFO, MESSAGE'

export class Phone {
  /** @type {Call | null} */
  call = null
  isRegistered = false
  isMuted = false
  #options
  #address
  #contact
  #connection
  #registration
  #refresh

  /** @param {PhoneOptions} options */
  constructor(options) {
    const { name, domain } = options
    this.#options = options
    this.#address = `<sip:${name}@${domain}>`
    // A tab that is reloaded has the same Contact, and so replaces its binding.
    this.#contact = `<sip:${name}@phone.invalid;transport=ws>`
    this.#registration = new Dialog({ local: this.#address, remote: this.#address, target: `sip:${domain}` })

    const register = () => this.#register().catch(error => options.notify(String(error)))
    this.#refresh = setInterval(register, REFRESH_MS)
    this.#connection = new Connection(options.websocket, message => this.#onMessage(message))
    this.#connection.socket.onopen = register
    this.#connection.socket.onclose = () => {
      clearInterval(this.#refresh)
      this.isRegistered = false
      this.#end('The phone is not connected.')
    }
  }

  get isClosed() {
    return this.#connection.socket.readyState === WebSocket.CLOSED
  }

  /** @returns {Fields} */
  get #fields() {
    return [['Contact', this.#contact], ['Allow', ALLOW]]
  }

  /** @param {Fields} credentials */
  #sendRegister(credentials) {
    const request = this.#registration.request('REGISTER', [...this.#fields, ['Expires', `${EXPIRES_S}`], ...credentials])
    return this.#connection.request(request)
  }

  async #register() {
    const { name, domain, onChange } = this.#options
    let response = await this.#sendRegister([])
    if (response.status === 401) {
      const nonce = /nonce="([^"]*)"/.exec(response.get('www-authenticate'))?.[1]
      const cnonce = token()
      const authorization = `Digest username="${name}", realm="${domain}", uri="sip:${domain}", `
        + `nonce="${nonce}", cnonce="${cnonce}", qop=auth, nc=00000001, algorithm=MD5, `
        + `response="${await ask('/digest', { user: name, nonce, cnonce })}"`
      response = await this.#sendRegister([['Authorization', authorization]])
    }
    if (response.status !== 200) throw new Error(`REGISTER got ${response.result}. Reload the page.`)

    if (!this.isRegistered) {
      this.isRegistered = true
      onChange('Ready')
    }
  }

  /** Leaves the binding to expire, because a closing tab cannot answer a challenge. */
  close() {
    this.hangUp()
    clearInterval(this.#refresh)
    this.#connection.socket.onclose = null
    this.#connection.socket.close()
  }

  /** @param {string} status */
  #end(status) {
    this.call?.audio?.close()
    this.call = null
    this.#options.onChange(status)
  }

  /**
   * Queues a step of a call. Its failure ends the call.
   * @param {Call} call
   * @param {() => Promise<void> | undefined} step
   */
  #queue(call, step) {
    call.steps = call.steps.then(step).catch(error => {
      if (this.call !== call) return
      this.#options.notify(`The audio has failed: ${error}`)
      this.hangUp()
    })
  }

  /**
   * Returns the call's first SDP. It fails if the call ends meanwhile.
   * @param {Call} call
   */
  async #openAudio(call) {
    this.#options.onChange('Waiting for the microphone…')
    call.audio = new CallAudio(this.#options.notify, step => this.#queue(call, step))
    await call.audio.openMicrophone()
    call.audio.setMuted(this.isMuted)

    const sdp = await call.audio.describe(call.invite?.body)
    if (this.call !== call) throw new Error('the call has ended')
    return sdp
  }

  /** @param {string} number */
  dial(number) {
    const target = `sip:${encodeURIComponent(number).replaceAll('%2B', '+')}@${this.#options.domain}`
    const dialog = new Dialog({ local: this.#address, remote: `<${target}>`, target })
    /** @type {Call} */
    const call = { stage: 'calling', dialog, steps: Promise.resolve() }
    this.call = call

    this.#queue(call, async () => {
      const invite = call.invite = dialog.request('INVITE', this.#fields, await this.#openAudio(call))
      this.#options.onChange('Calling…')
      this.#connection.request(invite, progress => {
        if (this.call === call && progress.status > 100) this.#options.onChange('Ringing…')
        this.#queue(call, () => call.audio?.accept(progress.body))
      }).then(response => this.#onFinalResponse(call, invite, response))
    })
  }

  /**
   * @param {Call} call
   * @param {Message} invite
   * @param {Message} response
   */
  #onFinalResponse(call, invite, response) {
    if (response.status >= 300) {
      this.#connection.send(invite.companion('ACK', response.get('to')))
      if (this.call === call) this.#end(`The call has failed: ${response.result}`)
      return
    }

    call.dialog.remote = response.get('to')
    call.dialog.target = uriOf(response.get('contact'))
    call.ack = call.dialog.request('ACK')
    this.#connection.send(call.ack)
    // The answer has crossed a CANCEL.
    if (this.call !== call) return this.#connection.send(call.dialog.request('BYE'))

    this.#queue(call, () => call.audio?.accept(response.body))
    this.#onConnected(call)
  }

  /** @param {Call} call */
  #onConnected(call) {
    call.stage = 'up'
    this.#options.onChange(`Connected to ${uriOf(call.dialog.remote)}`)
  }

  answer() {
    const call = this.call
    const invite = call?.invite
    if (call?.stage !== 'ringing' || !invite) return

    call.stage = 'answering'
    this.#queue(call, async () => {
      this.#respond(call, invite, '200 OK', await this.#openAudio(call))
      this.#onConnected(call)
    })
  }

  hangUp() {
    const call = this.call
    if (!call) return

    if (call.stage === 'up') this.#connection.send(call.dialog.request('BYE'))
    else if (call.invite && call.stage === 'calling') this.#connection.send(call.invite.companion('CANCEL'))
    else if (call.invite) this.#respond(call, call.invite, '603 Decline')
    this.#end(call.stage === 'ringing' ? 'You have rejected the call.' : 'You have hung up.')
  }

  /** @param {boolean} isMuted */
  setMuted(isMuted) {
    this.isMuted = isMuted
    this.call?.audio?.setMuted(isMuted)
  }

  /**
   * @param {Call} call
   * @param {Message} request
   * @param {string} result
   * @param {string} body
   */
  #respond(call, request, result, body = '') {
    this.#connection.respond(request, result, { to: call.dialog.local, fields: this.#fields, body })
  }

  /** @param {Message} message */
  #onMessage(message) {
    const call = this.call?.dialog.callId === message.get('call-id') ? this.call : null
    const isInDialog = />.*;tag=/.test(message.get('to'))

    if (message.status) {
      if (call?.ack && message.method === 'INVITE' && message.status === 200) this.#connection.send(call.ack)
    } else if (call) {
      this.#onRequest(call, message)
    } else if (message.method === 'INVITE' && !isInDialog) {
      this.#onInvite(message)
    } else if (message.method !== 'ACK') {
      const isPing = message.method === 'OPTIONS' && !isInDialog
      this.#connection.respond(message, isPing ? '200 OK' : '481 Call/Transaction Does Not Exist')
    }
  }

  /** @param {Message} invite */
  #onInvite(invite) {
    if (this.call) return this.#connection.respond(invite, '486 Busy Here')

    const dialog = new Dialog({
      local: invite.get('to'),
      remote: invite.get('from'),
      target: uriOf(invite.get('contact')),
      callId: invite.get('call-id'),
    })
    this.call = { stage: 'ringing', dialog, invite, steps: Promise.resolve() }
    this.#respond(this.call, invite, '180 Ringing')
    const displayName = /^"(.+)" *</.exec(dialog.remote)?.[1]
    this.#options.onChange(`Call from ${displayName ?? uriOf(dialog.remote)}`)
  }

  /**
   * @param {Call} call
   * @param {Message} request
   */
  #onRequest(call, request) {
    switch (request.method) {
      case 'ACK':
        return this.#queue(call, () => call.audio?.accept(request.body))
      case 'INVITE':
      case 'UPDATE':
        call.dialog.target = uriOf(request.get('contact')) || call.dialog.target
        return this.#queue(call, async () => {
          const needsSdp = request.body || request.method === 'INVITE'
          this.#respond(call, request, '200 OK', needsSdp ? await call.audio?.describe(request.body) : '')
        })
      case 'CANCEL':
        this.#respond(call, request, '200 OK')
        if (call.stage === 'up' || !call.invite) return
        this.#respond(call, call.invite, '487 Request Terminated')
        return this.#end('You have missed a call.')
      case 'BYE':
        this.#respond(call, request, '200 OK')
        return this.#end('The call has ended.')
      case 'INFO':
      case 'MESSAGE':
        this.#options.notify(`The phone has received ${request.method}: ${request.body}`)
        return this.#respond(call, request, '200 OK')
      case 'OPTIONS':
        return this.#respond(call, request, '200 OK')
      default:
        this.#options.notify(`This phone does not support ${request.method}. Use a softphone for that.`)
        return this.#respond(call, request, '405 Method Not Allowed')
    }
  }
}
