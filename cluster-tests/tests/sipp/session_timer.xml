<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- RFC 4028: too short an interval is refused with Min-SE; the agreed one is in the 200 and in that of
     its refresh. -->
<scenario name="session timer">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
Supported: timer
Session-Expires: 60
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="422">
    <action>
      <ereg regexp="90" search_in="hdr" header="Min-SE:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@ack-of-failure 1 i
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@initial INVITE 2 j
Supported: timer
Session-Expires: 90;refresher=uac
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180" optional="true"/>
  <recv response="200" rrs="true">
    <action>
      <ereg regexp="90;refresher=uac" search_in="hdr" header="Session-Expires:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 2 a
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller UPDATE 3 u
Supported: timer
Session-Expires: 90;refresher=uac
Content-Length: 0

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="90;refresher=uac" search_in="hdr" header="Session-Expires:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller BYE 4 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
