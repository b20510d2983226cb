<?xml version="1.0" encoding="ISO-8859-1" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- RFC 3261 9: the CANCEL is answered for itself, the INVITE with 487. -->
<scenario name="CANCEL of a call that rings">
  <send retrans="500"><![CDATA[
@initial INVITE 1 i
@sdp 1 40000

]]></send>
  <recv response="100" optional="true"/>
  <recv response="180"/>
  <send retrans="500"><![CDATA[
@initial CANCEL 1 i
Content-Length: 0

]]></send>
  <recv response="200">
    <action>
      <ereg regexp="CANCEL" search_in="hdr" header="CSeq:" check_it="true" assign_to="seen"/>
    </action>
  </recv>
  <recv response="487"/>
  <send><![CDATA[
@ack-of-failure 1 i
Content-Length: 0

]]></send>
  <Reference variables="seen"/>
</scenario>
