// A worker's connection: as much of a WebSocket client (RFC 6455) as callring needs.
'use strict'
const { randomBytes } = require('node:crypto')
const { setTimeout: sleep } = require('node:timers/promises')

const [TEXT, CLOSE, PING, PONG] = [1, 8, 9, 10]
const SILENCE_MS = 12000 // A member pings every 5 s, and an event waits for 20 s by default.

function connect(url, token, ca) {
  const where = new URL(url.replace(/^ws/, 'http'))
  const headers = {
    Connection: 'Upgrade',
    Upgrade: 'websocket',
    Authorization: `Bearer ${token.trim()}`,
    'Sec-WebSocket-Key': randomBytes(16).toString('base64'),
    'Sec-WebSocket-Version': 13,
    'Sec-WebSocket-Protocol': 'callring.1'
  }
  const { get } = where.protocol === 'https:' ? require('node:https') : require('node:http')
  return new Promise((resolve, reject) => {
    const request = get(where, { headers, ca, agent: false, timeout: 3000 }, ({ statusCode: status }) =>
      request.destroy(Object.assign(new Error(`the member says ${status}`), { status })))
    request.on('error', reject).on('timeout', () => request.destroy(new Error('no answer')))
    request.on('upgrade', (_, socket, head) => {
      socket.setNoDelay().setTimeout(SILENCE_MS, () => socket.destroy()).unshift(head)
      resolve(socket)
    })
  })
}

function send(socket, message, kind = TEXT) {
  const data = Buffer.from(message), mask = randomBytes(4), size = Buffer.alloc(8)
  const [short, width] = data.length < 126 ? [data.length, 0] : data.length < 1 << 16 ? [126, 2] : [127, 8]
  size.writeUInt32BE(data.length, 4)
  const head = [Buffer.of(0x80 | kind, 0x80 | short), size.subarray(8 - width), mask]
  if (socket.writable) socket.write(Buffer.concat([...head, data.map((byte, at) => byte ^ mask[at % 4])]))
}

async function* messages(socket) {
  let unread = Buffer.alloc(0)
  const parts = []
  for await (const chunk of socket) {
    unread = Buffer.concat([unread, chunk])
    while (unread.length >= 2) {
      const [first, short] = unread, start = short < 126 ? 2 : short === 126 ? 4 : 10
      if (unread.length < start) break
      const end = start + (short < 126 ? short : short === 126 ? unread.readUInt16BE(2) : unread.readUInt32BE(6))
      if (unread.length < end) break
      const kind = first & 15, data = unread.subarray(start, end)
      unread = unread.subarray(end)
      if (kind === CLOSE) throw new Error(`closed ${data.subarray(2)}`)
      if (kind === PING) send(socket, data, PONG)
      if (kind >= CLOSE) continue
      parts.push(data)
      if (first & 0x80) yield JSON.parse(Buffer.concat(parts.splice(0)))
    }
  }
  throw new Error('closed')
}

async function answer(socket, event, step) {
  const which = { call: event.call, id: event.id }
  try {
    send(socket, JSON.stringify({ ...which, ...await step(event) }))
  } catch (error) {
    console.error('a handler has failed; callring will ask again:', error)
    send(socket, JSON.stringify({ ...which, error: error?.name ?? 'Error' }))
  }
}

async function work(urls, token, ca, hello, step) {
  for (let turn = 0; ; turn++) {
    const url = urls[turn % urls.length], connecting = connect(url, token, ca)
    try {
      const socket = await connecting
      send(socket, JSON.stringify(hello))
      for await (const event of messages(socket)) if (event.event) answer(socket, event, step)
    } catch (error) {
      if ([401, 403].includes(error.status)) throw new Error(`the token may not work at ${url}: ${error.status}`)
      console.warn(`${url}: ${error.message}; connecting again`)
      await sleep(250)
    }
  }
}

module.exports = { work }
