/* Places the program's global variables in separate sections, which all of its processes map to the
 * same shared pages. Variables of the C library, the Plurix runtime and the compiler's support
 * files are excluded and stay private to each process. The address must equal GLOBALS_BASE in
 * crates/frontends/jobs/src/layout.rs.
 *
 * With -fdata-sections, sorting by alignment puts arrays before small variables. That avoids false
 * sharing between an array that workers write and a pointer that they only read. */
SECTIONS
{
  .plurix_variables 0x10000000 :
  {
    __plurix_variables = .;
    EXCLUDE_FILE(*libplurix.a:plurix.o *libc.a:* *libc_nonshared.a:* *libm.a:* *libm-*.a:* *libmvec.a:* *libgcc*.a:* *libstdc++.a:* *libsupc++.a:* *libpthread*.a:* *crt1.o *crti.o *crtn.o *crtbegin*.o *crtend*.o)
      *(.data .data.[!r]* .data.r[!e]* .data.re[!l]* .data.rel .data.rel[!.]* .data.rel.local .data.rel.local.*)
    . = ALIGN(16);
    __plurix_variables_initialised = .;
  }
  .plurix_unset (NOLOAD) : ALIGN(64)
  {
    /* Start in the middle of a cache line, so that the first two elements of an array with 32 bytes
     * per worker are in different cache lines. */
    . = . + 32;
    EXCLUDE_FILE(*libplurix.a:plurix.o *libc.a:* *libc_nonshared.a:* *libm.a:* *libm-*.a:* *libmvec.a:* *libgcc*.a:* *libstdc++.a:* *libsupc++.a:* *libpthread*.a:* *crt1.o *crti.o *crtn.o *crtbegin*.o *crtend*.o)
      *(SORT_BY_ALIGNMENT(.bss.*) .bss COMMON)
    . = ALIGN(4096);
    __plurix_variables_end = .;
  }
}
INSERT AFTER .bss;
