<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Answers calls and leaves them: INVITE / 180 / 200 / ACK. Writes one line per ACK to the log:
     Call-ID, To and From, as they came, and the caller's Contact. Whoever reads it ends the calls. -->
<scenario name="answer only">
  <recv request="INVITE">
    <action>
      <ereg regexp="&lt;sip:[^>]*>" search_in="hdr" header="Contact:" check_it="true" assign_to="contact"/>
      <ereg regexp="&lt;.*" search_in="hdr" header="From:" check_it="true" assign_to="them"/>
      <ereg regexp="&lt;[^>]*>" search_in="hdr" header="To:" check_it="true" assign_to="me"/>
    </action>
  </recv>
  <send><![CDATA[
SIP/2.0 180 Ringing
[last_Via:]
[last_From:]
[last_To:];tag=[pid]e[call_number]
[last_Call-ID:]
[last_CSeq:]
Contact: <sip:bob@[local_ip]:[local_port];transport=[transport]>
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
SIP/2.0 200 OK
[last_Via:]
[last_From:]
[last_To:];tag=[pid]e[call_number]
[last_Call-ID:]
[last_CSeq:]
Contact: <sip:bob@[local_ip]:[local_port];transport=[transport]>
@sdp 1 41000

]]></send>
  <recv request="ACK">
    <action>
      <log message="ANSWERED|[call_id]|To: [$me];tag=[pid]e[call_number]|From: [$them]|Contact: [$contact]"/>
    </action>
  </recv>
</scenario>
