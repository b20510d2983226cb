BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-twiml-room-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=twiml-room
To: <sip:503@127.47.0.1>;tag=cgpzfx6shla5f5fldslu4tpdcsmkq2excyx2xss3j4akt66alzmqwz2rexcufw5d
Call-ID: twiml-room
CSeq: 2 BYE
Content-Length: 0

