<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- RFC 3311: an UPDATE with an offer is answered with a description, one without is not. -->
<scenario name="UPDATE with and without an offer">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180" optional="true"/>
  <recv response="200" rrs="true"/>
  <send><![CDATA[
@from-caller ACK 1 a
Content-Length: 0

]]></send>
  <send retrans="500"><![CDATA[
@from-caller UPDATE 2 u
@sdp 2 40000
a=sendonly

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="o=[^ ]+ [0-9]+ 1 " search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller UPDATE 3 v
Content-Length: 0

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="Content-Length: *0" search_in="msg" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <send retrans="500"><![CDATA[
@from-caller BYE 4 b
Content-Length: 0

]]></send>
  <recv response="200"/>
  <Reference variables="seen"/>
</scenario>
