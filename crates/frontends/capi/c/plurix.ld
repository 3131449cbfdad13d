/* Puts the program's variables by themselves, where all processes of it have the same pages: apart from those of the C
 * library, of Plurix and of the compiler's own files, which each process has for itself. The address is GLOBALS in
 * crates/frontends/jobs/src/layout.rs.
 *
 * Where the compiler gives each variable a section of its own (-fdata-sections), arrays come first and small ones behind them: so workers
 * that store to an array are not in the way of those who read a pointer that happened to lie beside it. */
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
    /* In the middle of a cache line: of an array of 32 bytes for each worker, the first two are in different ones then. */
    . = . + 32;
    EXCLUDE_FILE(*libplurix.a:plurix.o *libc.a:* *libc_nonshared.a:* *libm.a:* *libm-*.a:* *libmvec.a:* *libgcc*.a:* *libstdc++.a:* *libsupc++.a:* *libpthread*.a:* *crt1.o *crti.o *crtn.o *crtbegin*.o *crtend*.o)
      *(SORT_BY_ALIGNMENT(.bss.*) .bss COMMON)
    . = ALIGN(4096);
    __plurix_variables_end = .;
  }
}
INSERT AFTER .bss;
