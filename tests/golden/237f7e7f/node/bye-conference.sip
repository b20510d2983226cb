BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-conference-BYE-9
Max-Forwards: 70
From: <sip:caller@example.net>;tag=conference
To: <sip:600@127.47.0.1>;tag=cefwfp2g3nnnsypjunhjhaf24j3kynhz3g3dyaciav2piauxj5oabyekl5ixymay
Call-ID: conference
CSeq: 9 BYE
Content-Length: 0

