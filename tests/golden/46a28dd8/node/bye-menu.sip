BYE sip:127.47.0.1:5060;transport=udp SIP/2.0
Via: SIP/2.0/UDP 127.47.0.2:5060;branch=z9hG4bK-menu-BYE-2
Max-Forwards: 70
From: <sip:caller@example.net>;tag=menu
To: <sip:300@127.47.0.1>;tag=cfm4yrsbc5yirrxjonhnlh5mnvdr5md2p63v7fk7dbokdakszy7qql6blrszvxai
Call-ID: menu
CSeq: 2 BYE
Content-Length: 0

