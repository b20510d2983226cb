BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-b2bua-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=b2bua
To: <sip:200@127.47.0.1>;tag=cf77ksu6g3jqah4aefgiftx3gyrycqncmqfb5wv35f5dn342utso35kij225hqh5
Call-ID: b2bua
CSeq: 2 BYE
Content-Length: 0

