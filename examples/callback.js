const http = require('http')
const find = [{ dial: { as: 'desk', to: ['sip:desk@10.0.0.20', 'sip:desk@10.0.0.21'], ring_s: 20 } }]

function step(e, s) {                  // the caller may hang up: the call lives on until a desk is free
  switch (e.event) {
    case 'incoming': return [{ who: e.from }, [{ answer: {} }, { play: 'busy-press-1.wav' }, { collect: { max: 1 } }]]
    case 'digits': return e.digits === '1' ? [{ ...s, owed: true }, [{ play: 'we-call-you.wav' }]] : [s, [{ hangup: {} }]]
    case 'played': return [s, [{ hangup: { leg: 'caller' } }]]
    case 'left': return [s, s.owed && e.leg === 'caller' ? find : []]
    case 'timer': return [s, find]
    case 'failed': return [s, e.leg === 'desk' ? [{ timer: { again: 30 } }] : [{ hangup: {} }]]
    case 'answered': return e.leg === 'desk'
      ? [s, [{ dial: { as: 'caller', to: [s.who], join: 'desk' } }]]
      : [{ ...s, owed: false }, []]
  }
  return [s, []]
}

http.createServer(async (request, response) => {
  let text = ''
  for await (const part of request) text += part
  const event = JSON.parse(text), [state, do_] = step(event, event.state)
  response.end(JSON.stringify({ state, do: do_ }))
}).listen(9000, '127.0.0.1')
