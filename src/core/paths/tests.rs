//! Rules of the paths that the simulator does not check.
