BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-bridged-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=bridged
To: <sip:302@127.47.0.1>;tag=cepffhfwqv5njm6xvifomt7nn6dgam6xc4fum66hys6n4qi3loje5btuefz4qvoa
Call-ID: bridged
CSeq: 2 BYE
Content-Length: 0

