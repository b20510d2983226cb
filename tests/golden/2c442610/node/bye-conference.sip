BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-conference-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=conference
To: <sip:600@127.47.0.1>;tag=cem5w7f2gvzcvh2kd2vxppqedgr54qcemjcsxdh52fw6uj2fo2lfcflvvpgpje2c
Call-ID: conference
CSeq: 2 BYE
Content-Length: 0

