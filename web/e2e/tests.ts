// The browser tests, in the order in which they run. They share one demo, so the tests that change it come last.
import "./views";
import "./keyboard";
import "./reach";
import "./token";
import "./editor";
import "./fix";
import "./problems";
import "./markup";
import "./gateways";
import "./access";
import "./people";
import "./outage";
