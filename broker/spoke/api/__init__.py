"""The public methods of `Spoke`, in one base class for each topic. They check their arguments, and pass the work to the
spoke's components."""
