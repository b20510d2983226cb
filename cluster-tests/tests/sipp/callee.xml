<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- What a callee does with a leg that an INVITE of the node's began: a reliable 183 and its PRACK, then
     hold by re-INVITE and a change by UPDATE, INFO from the caller, BYE. The caller is joined.xml. -->
<scenario name="a leg of the node's own">
  <recv request="INVITE" crlf="true">
    <action>
      <ereg regexp="100rel" search_in="hdr" header="Supported:" check_it="true" assign_to="seen"/>
      <ereg regexp="sip:[^>]*" search_in="hdr" header="Contact:" check_it="true" assign_to="target"/>
      <ereg regexp="&lt;.*" search_in="hdr" header="From:" check_it="true" assign_to="them"/>
      <ereg regexp="&lt;[^>]*>" search_in="hdr" header="To:" check_it="true" assign_to="me"/>
      <ereg regexp="SIP/2.0/.*" search_in="hdr" header="Via:" check_it="true" assign_to="via"/>
      <ereg regexp="[0-9]+" search_in="hdr" header="CSeq:" check_it="true" assign_to="number"/>
      <ereg regexp="m=audio 40000" search_in="body" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
SIP/2.0 183 Session Progress
[last_Via:]
[last_From:]
[last_To:];tag=[pid]e[call_number]
[last_Call-ID:]
[last_CSeq:]
Contact: <sip:bob@[local_ip]:[local_port];transport=[transport]>
Require: 100rel
RSeq: 41
@sdp 1 41000
a=sendrecv

]]></send>
  <recv request="PRACK">
    <action>
      <ereg regexp="41 1 INVITE" search_in="hdr" header="RAck:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@ok
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
SIP/2.0 200 OK
Via: [$via]
From: [$them]
To: [$me];tag=[pid]e[call_number]
Call-ID: [call_id]
CSeq: [$number] INVITE
Contact: <sip:bob@[local_ip]:[local_port];transport=[transport]>
Allow: INVITE, ACK, CANCEL, BYE, UPDATE, INFO, PRACK
Content-Length: 0

]]></send>
  <recv request="ACK"/>
  <pause milliseconds="200"/>
  <send retrans="500"><![CDATA[
@from-callee INVITE 1 h
@sdp 2 41000
a=sendonly

]]></send>
  <recv response="100" optional="true"/>
  <recv response="200">
    <action>
      <ereg regexp="a=recvonly" search_in="body" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-callee ACK 1 ha
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-callee UPDATE 2 u
@sdp 3 41002
a=sendrecv

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="a=sendrecv" search_in="body" check_it="true" assign_to="seen"/>
      <ereg regexp="UPDATE" search_in="hdr" header="CSeq:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <recv request="INFO"/>
  <send><![CDATA[
@ok
Content-Length: 0

]]></send>
  <pause milliseconds="200"/>
  <send retrans="500"><![CDATA[
@from-callee BYE 3 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
