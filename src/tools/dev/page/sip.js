// SIP messages and transactions over one WebSocket (RFC 7118), which needs no retransmissions.

/** @typedef {[string, string][]} Fields */

// Timer F of RFC 3261.
const TIMEOUT_MS = 32_000
const KEPT_RESPONSES_MAX = 64
/** @type {Record<string, string>} */
const LONG_NAMES = { f: 'from', t: 'to', i: 'call-id', m: 'contact', v: 'via' }

export const token = () => crypto.randomUUID().replaceAll('-', '').slice(0, 20)

/** @param {string} address The value of From, To or Contact. */
export const uriOf = address => /<([^<>]*)>[^>]*$/.exec(address)?.[1] ?? address.split(';')[0]

export class Message {
  /**
   * @param {string} startLine
   * @param {Fields} fields
   * @param {string} body
   */
  constructor(startLine, fields, body = '') {
    this.startLine = startLine
    this.fields = fields
    this.body = body
  }

  /** @param {string} text */
  static parse(text) {
    const end = text.indexOf('\r\n\r\n')
    const [startLine, ...lines] = text.slice(0, end).split('\r\n')
    /** @type {Fields} */
    const fields = lines.map(line => {
      const colon = line.indexOf(':')
      const name = line.slice(0, colon).trim()
      return [LONG_NAMES[name] ?? name, line.slice(colon + 1).trim()]
    })
    return new Message(startLine, fields, text.slice(end + 4))
  }

  /** @param {string[]} names In lower case. */
  select(...names) {
    return this.fields.filter(([name]) => names.includes(name.toLowerCase()))
  }

  /** @param {string} name In lower case. */
  get(name) {
    return this.select(name)[0]?.[1] ?? ''
  }

  /** It is 0 in a request. */
  get status() {
    return Number(/^SIP\/2\.0 (\d+)/.exec(this.startLine)?.[1] ?? 0)
  }

  /** The status with its reason phrase. */
  get result() {
    return this.startLine.replace('SIP/2.0 ', '')
  }

  get method() {
    return this.get('cseq').split(' ')[1]
  }

  get transaction() {
    return `${/branch=([^;]*)/.exec(this.get('via'))?.[1]} ${this.method}`
  }

  /**
   * Returns the CANCEL of this INVITE, or the ACK for its failure (RFC 3261 9.1, 17.1.1.3).
   * @param {string} method
   * @param {string} to
   */
  companion(method, to = this.get('to')) {
    return new Message(this.startLine.replace('INVITE', method), [
      ...this.select('via', 'max-forwards', 'from', 'call-id'),
      ['To', to],
      ['CSeq', this.get('cseq').replace('INVITE', method)],
    ])
  }

  toString() {
    const lines = this.fields.map(([name, value]) => `${name}: ${value}`)
    if (this.body) lines.push('Content-Type: application/sdp')
    lines.push(`Content-Length: ${new Blob([this.body]).size}`)
    return [this.startLine, ...lines, '', this.body].join('\r\n')
  }
}

/** The identifiers of a dialog, or of a sequence of REGISTER requests. */
export class Dialog {
  sequence = 0

  /** @param {{local: string, remote: string, target: string, callId?: string}} parties */
  constructor({ local, remote, target, callId = token() }) {
    this.local = `${local};tag=${token()}`
    this.remote = remote
    this.target = target
    this.callId = callId
  }

  /**
   * @param {string} method
   * @param {Fields} fields
   * @param {string} body
   */
  request(method, fields = [], body = '') {
    if (method !== 'ACK') this.sequence += 1
    return new Message(`${method} ${this.target} SIP/2.0`, [
      ['Via', `SIP/2.0/WS phone.invalid;branch=z9hG4bK${token()}`],
      ['Max-Forwards', '70'],
      ['From', this.local],
      ['To', this.remote],
      ['Call-ID', this.callId],
      ['CSeq', `${this.sequence} ${method}`],
      ...fields,
    ], body)
  }
}

export class Connection {
  /** @type {Map<string, (response: Message) => void>} */
  #pending = new Map()
  /**
   * A node that has taken a call over may repeat a request, which gets the same response.
   * @type {Map<string, Message | null>}
   */
  #responses = new Map()

  /**
   * @param {string} url
   * @param {(message: Message) => void} onMessage Gets new requests, and unmatched responses.
   */
  constructor(url, onMessage) {
    this.socket = new WebSocket(url, 'sip')
    this.socket.binaryType = 'arraybuffer'
    this.socket.onmessage = ({ data }) => {
      const message = Message.parse(typeof data === 'string' ? data : new TextDecoder().decode(data))
      const kept = this.#responses.get(message.transaction)
      if (message.status) {
        (this.#pending.get(message.transaction) ?? onMessage)(message)
      } else if (kept) {
        this.send(kept)
      } else if (kept === undefined && message.method) {
        this.#responses.set(message.transaction, null)
        const [oldest] = this.#responses.keys()
        if (this.#responses.size > KEPT_RESPONSES_MAX) this.#responses.delete(oldest)
        onMessage(message)
      }
    }
  }

  /** @param {Message} message */
  send(message) {
    if (this.socket.readyState === WebSocket.OPEN) this.socket.send(String(message))
  }

  /**
   * Sends a request, and returns its final response.
   * @param {Message} request
   * @param {(response: Message) => void} onProgress
   * @returns {Promise<Message>}
   */
  request(request, onProgress = () => {}) {
    return new Promise(resolve => {
      /** @param {Message} response */
      const onResponse = response => {
        clearTimeout(timer)
        if (response.status < 200) return onProgress(response)
        this.#pending.delete(request.transaction)
        resolve(response)
      }
      const timeout = new Message('SIP/2.0 408 Request Timeout', request.fields)
      const timer = setTimeout(onResponse, TIMEOUT_MS, timeout)
      this.#pending.set(request.transaction, onResponse)
      this.send(request)
    })
  }

  /**
   * @param {Message} request
   * @param {string} result The status with its reason phrase.
   * @param {{to?: string, fields?: Fields, body?: string}} content
   */
  respond(request, result, { to = request.get('to'), fields = [], body = '' } = {}) {
    const response = new Message(`SIP/2.0 ${result}`, [
      ...request.select('via', 'from', 'call-id', 'cseq'),
      ['To', to.includes(';tag=') ? to : `${to};tag=${token()}`],
      ...fields,
    ], body)
    this.#responses.set(request.transaction, response)
    this.send(response)
  }
}
