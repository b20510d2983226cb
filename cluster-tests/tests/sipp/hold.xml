<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- A call is put on hold and taken back by re-INVITEs, and asked for an offer by one without a
     description; the version in o= rises by one when the description changes, and only then. -->
<scenario name="hold and resume by re-INVITE">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180" optional="true"/>
  <recv response="200" rrs="true">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 1 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 1 a
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller INVITE 2 h
@sdp 2 40000
a=sendonly

]]></send>
  <recv response="100" optional="true"/>
  <recv response="200">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 1 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 2 ha
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller INVITE 3 r
@sdp 3 40000
a=sendrecv

]]></send>
  <recv response="100" optional="true"/>
  <recv response="200">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 1 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 3 ra
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller INVITE 4 o
Content-Length: 0

]]></send>
  <recv response="100" optional="true"/>
  <recv response="200">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 2 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 4 oa
@sdp 4 40000

]]></send>
  <send retrans="500"><![CDATA[
@from-caller INVITE 5 k
@sdp 5 40000
a=sendrecv

]]></send>
  <recv response="100" optional="true"/>
  <recv response="200">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 3 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send><![CDATA[
@from-caller ACK 5 ka
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller BYE 6 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
