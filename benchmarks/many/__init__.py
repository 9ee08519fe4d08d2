"""A fleet of devices on one server: its enrolment, readings, broadcasts, an outage, a restart and its age."""
