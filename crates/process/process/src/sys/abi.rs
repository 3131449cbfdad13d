//! Constants of the Linux system call interface that complement those of `libc`.

use libc::{c_int, c_long};

pub(crate) const SYS_lsm_set_self_attr: c_long = 460;
pub(crate) const F_SETSIG: c_int = 10;
pub(crate) const F_GETSIG: c_int = 11;
pub(crate) const F_SETOWN_EX: c_int = 15;
pub(crate) const F_GETOWN_EX: c_int = 16;
pub(crate) const KCMP_FILE: c_int = 0;
pub(crate) const KCMP_FILES: c_int = 2;
pub(crate) const KCMP_FS: c_int = 3;
pub(crate) const KCMP_EPOLL_TFD: c_int = 7;
pub(crate) const MADV_GUARD_INSTALL: c_int = 102;
pub(crate) const MAP_DROPPABLE: c_int = 8;
pub(crate) const MPOL_F_ADDR: c_int = 2;
pub(crate) const PR_SET_MDWE: c_int = 65;
pub(crate) const PR_GET_MDWE: c_int = 66;
pub(crate) const PR_SET_MEMORY_MERGE: c_int = 67;
pub(crate) const PR_GET_MEMORY_MERGE: c_int = 68;
pub(crate) const PR_FUTEX_HASH: c_int = 78;
pub(crate) const PR_GET_AUXV: c_int = 0x4155_5856;
