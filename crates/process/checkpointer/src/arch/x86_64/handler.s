# See handler.rs. r9 is the address of the lock that the thread holds or waits for, or zero.

.equ .LWRITE, 1
.equ .LCLOSE, 3
.equ .LLSEEK, 8
.equ .LMPROTECT, 10
.equ .LIOCTL, 16
.equ .LPWRITE, 18
.equ .LWRITEV, 20
.equ .LSCHED_YIELD, 24
.equ .LGETPID, 39
.equ .LFCNTL, 72
.equ .LREADLINK, 89
.equ .LFCHMOD, 91
.equ .LFCHOWN, 93
.equ .LFSETXATTR, 190
.equ .LUTIMENSAT, 280
.equ .LPWRITEV, 296
.equ .LSTATX, 332
.equ .LGETTID, 186
.equ .LFUTEX, 202
.equ .LOPENAT, 257
.equ .LUNLINK, 87
.equ .LUNLINKAT, 263
.equ .LRENAME, 82
.equ .LRENAMEAT, 264
.equ .LRENAMEAT2, 316
.equ .LLINK, 86
.equ .LLINKAT, 265
.equ .LCOPY_FILE_RANGE, 326
.equ .LSTATX_MTIME, 0x40
.equ .LUNKNOWN_SIZE, -1                         # in the status of a pinned descriptor

# The variables, as distances below the stack pointer.
.equ .Lnumber, {frame}
.equ .Lsite, {frame} - 8
.equ .Lfile, {frame} - 16
.equ .Lsecond, {frame} - 24
.equ .Lthird, {frame} - 32
.equ .Lfourth, {frame} - 40
.equ .Lfifth, {frame} - 48
.equ .Lsixth, {frame} - 56
.equ .Lowner, {frame} - 64
.equ .Llength, {result} - 8
.equ .Lresult, {result}
.equ .Lvector, {result} + 8
.equ .Lvector_end, {result} + 16
.equ .Llock, {lock}                             # r9, which a call needs for its sixth argument
.equ .Ltarget, {lock} + 8                       # the descriptor that the call changes
.equ .Lstart, {lock} + 16                       # the offset of a write
.equ .Lstatus, {lock} + 16 + 256

.macro plurix_restore_arguments
    mov rdi, [rsp - .Lfile]
    mov rsi, [rsp - .Lsecond]
    mov rdx, [rsp - .Lthird]
    mov r10, [rsp - .Lfourth]
.endm

.macro plurix_unlock
    test r9, r9
    jz 2f
    mov qword ptr [r9], 0
2:  mov r8, [rsp - .Lfifth]
    mov r9, [rsp - .Lsixth]
    mov rcx, [rsp - .Lsite]
.endm

# Sets rdx to the value of a lock. The process and the stack pointer identify the thread.
.macro plurix_find_owner
    mov eax, [rip + .Lpid]
    test eax, eax
    jnz 2f
    mov eax, .LGETPID
    syscall
2:  mov rdx, rsp
    shr rdx, 5
    shl rdx, {pid_bits}
    or rdx, rax
    mov [rsp - .Lowner], rdx
.endm

# Takes the lock at r8, and preserves r10.
.macro plurix_lock
    plurix_find_owner
    mov r9, r8
    mov [rsp - .Llock], r8
    mov edi, {lock_tries}
2:  xor eax, eax
    lock cmpxchg [r8], rdx
    je 3f
    dec edi
    jz .Lgive_up
    mov eax, .LSCHED_YIELD
    syscall
    jmp 2b
3:
.endm

# Examines the descriptor. Unlike fstat, this does not flush a file to an NFS server, and makes its
# timestamps finer only if r10 has STATX_MTIME.
.macro plurix_stat failure
    mov rdi, [rsp - .Ltarget]
    lea rsi, [rip + .Lempty_path]
    mov edx, 0x5000                             # AT_EMPTY_PATH and AT_STATX_DONT_SYNC
    or r10d, 0x301                              # STATX_TYPE, INO and SIZE
    lea r8, [rsp - .Lstatus]
    mov eax, .LSTATX
    syscall
    test rax, rax
    jnz \failure
.endm

# Sets rax to the modification time in nanoseconds.
.macro plurix_load_time
    imul rax, qword ptr [rsp - .Lstatus + {stx_mtime}], 1000000000
    mov ecx, [rsp - .Lstatus + {stx_mtime} + 8]
    add rax, rcx
.endm

# Sets rdx to the address of the descriptor's hint.
.macro plurix_find_hint
    movzx eax, byte ptr [rsp - .Ltarget]
    movabs rdx, {hints}
    add rdx, rax
.endm

# Examines the descriptor, and gets its time if the hint predicts that the grant needs it.
.macro plurix_stat_as_hinted failure
    plurix_find_hint
    movzx r10d, byte ptr [rdx]
    and r10d, .LSTATX_MTIME
    plurix_stat \failure
.endm

# Sets r8 to the table entry for descriptor edi, and the zero flag if that descriptor is pinned.
.macro plurix_find_pin
    mov eax, edi
    and eax, {pin_count} - 1
    imul eax, eax, {pin_bytes}
    lea r8, [rip + .Lpins]
    add r8, rax
    cmp edi, [r8]
.endm

.macro plurix_find_offset
    mov rdi, [rsp - .Ltarget]
    xor esi, esi
    mov edx, 1                                  # SEEK_CUR
    mov eax, .LLSEEK
    syscall
    mov r8, rax
.endm

# Sets the zero flag if the key at an address is that of the file.
.macro plurix_compare_key base, displacement
    mov rax, [rsp - .Lstatus + {stx_ino}]
    mov rcx, [rsp - .Lstatus + {stx_dev}]
    xor rax, [\base + \displacement]
    xor rcx, [\base + \displacement + 8]
    or rax, rcx
.endm

# Jumps to target if the call in rax, which is not openat, is one for the mailbox.
.macro plurix_select_posted target
    .irp call, .LUNLINK, .LUNLINKAT, .LRENAME, .LRENAMEAT, .LRENAMEAT2, .LLINK, .LLINKAT
    cmp rax, offset \call
    je \target
    .endr
.endm

# Copies the address in rsi, and as much of its string as fits, to a path of the mailbox at r9.
.macro plurix_post_path displacement
    mov [r9 + \displacement], rsi
    lea rdi, [r9 + \displacement + 8]
    mov ecx, {mail_path_bytes} - 8
2:  mov al, [rsi]
    mov [rdi], al
    inc rsi
    inc rdi
    test al, al
    loopnz 2b
.endm

# Sets the state of the mailbox at r9, waits for the server's reply, and returns that in rdx.
.macro plurix_exchange state
    mov qword ptr [r9 + {mail_state}], \state
    rdtsc
    mov r8d, eax
2:  pause
    rdtsc
    sub eax, r8d
    mov rdx, [r9 + {mail_state}]
    cmp edx, {state_execute}
    jae 3f
    cmp eax, {reply_cycles}
    jb 2b
    lock or dword ptr [r9 + {mail_is_sleeping}], 1
    lea rdi, [r9 + {mail_state}]
    xor esi, esi                                # FUTEX_WAIT
    xor r10d, r10d
    mov eax, .LFUTEX
    syscall
    mov byte ptr [r9 + {mail_is_sleeping}], 0
    jmp 2b
3:
.endm

# Waits until the server has recorded an abandoned call, on which this call may depend.
.macro plurix_await_recording
    movabs r8, {mailbox}
    mov edi, {lock_tries}
2:  cmp qword ptr [r8], {abandoned}
    jne 3f
    dec edi
    jz .Lrefuse
    mov eax, .LSCHED_YIELD
    syscall
    jmp 2b
3:
.endm

.pushsection .rodata
.globl plurix_handler
.hidden plurix_handler
plurix_handler:
    cmp rax, offset .LREADLINK                  # This call needs no shared memory.
    je .Lsave
    cmp byte ptr [rip + .Lstate], 1
    jne .Lignore
.irp call, .LWRITE, .LPWRITE, .LWRITEV, .LCOPY_FILE_RANGE, .LFCHMOD, .LFCHOWN, .LFSETXATTR
    cmp rax, offset \call
    je .Lsave
.endr
.irp call, .LCLOSE, .LLSEEK
    cmp rax, offset \call
    je .Lsave
.endr
    plurix_select_posted .Lsave
    cmp rax, offset .LOPENAT
    jne 2f
    test dl, 0x40                               # O_CREAT
    jnz .Lsave
2:  cmp rax, offset .LMPROTECT
    jne 2f
    test dl, 2                                  # PROT_WRITE
    jnz .Lsave
2:  cmp rax, offset .LUTIMENSAT
    jne .Lignore
    test rsi, rsi
    jz .Lsave
.Lignore:
    jmp rcx
    .org plurix_handler + {saved} - 88, 0xcc
.Lsave:
    mov [rsp - .Lnumber], rax
    mov [rsp - .Lsite], rcx
    mov [rsp - .Lfile], rdi
    mov [rsp - .Lsecond], rsi
    mov [rsp - .Lthird], rdx
    mov [rsp - .Lfourth], r10
    mov [rsp - .Lfifth], r8
    mov [rsp - .Lsixth], r9
    mov qword ptr [rsp - .Lowner], 0
    mov qword ptr [rsp - .Llock], 0
    .org plurix_handler + {saved}, 0x90
    xor r9d, r9d
    mov [rsp - .Llength], r9
    cmp rax, offset .LREADLINK
    je .Lread_link
    cmp rax, offset .LMPROTECT
    je .Lunprotect
    cmp rax, offset .LOPENAT
    je .Lpost
    plurix_select_posted .Lpost
    cmp rax, offset .LCOPY_FILE_RANGE
    cmove rdi, rdx
    mov [rsp - .Ltarget], rdi
    plurix_find_pin
    mov eax, [rsp - .Lnumber]
    jne .Lunpinned
    test edi, edi
    js .Lrefuse
    .irp call, .LCLOSE, .LLSEEK
    cmp eax, offset \call
    je .Lrefuse
    .endr
    cmp eax, offset .LWRITE
    je 2f
    cmp eax, offset .LWRITEV
    jne .Lunpinned

    # See pin.rs. The table has the file, and its size is checked once the grant is locked.
2:  mov rax, [r8 + 8]
    mov [rsp - .Lstatus + {stx_ino}], rax
    mov rax, [r8 + 16]
    mov [rsp - .Lstatus + {stx_dev}], rax
    mov word ptr [rsp - .Lstatus + {stx_mode}], 0x8000  # S_IFREG
    mov qword ptr [rsp - .Lstatus + {stx_size}], .LUNKNOWN_SIZE
    jmp .Lidentified
.Lunpinned:
    .irp call, .LCLOSE, .LLSEEK
    cmp eax, offset \call
    je .Lexecute
    .endr
    plurix_stat_as_hinted .Lrefuse
.Lidentified:
    cmp dword ptr [rsp - .Lnumber], .LCOPY_FILE_RANGE
    je .Lcopy
    cmp dword ptr [rsp - .Lnumber], .LWRITEV
    ja .Lfind_grant

    # Add up the buffers. The saved arguments of write and pwrite form a vector of one.
    lea rsi, [rsp - .Lsecond]
    mov edx, 1
    jne 2f
    mov rsi, [rsp - .Lsecond]
    mov rdx, [rsp - .Lthird]
    lea rax, [rdx - 1]
    cmp rax, 1024                               # UIO_MAXIOV
    jae .Lrefuse
2:  mov [rsp - .Lvector], rsi
    xor eax, eax
3:  add rax, [rsi + 8]
    jc .Lrefuse
    add rsi, 16
    dec edx
    jnz 3b
    mov [rsp - .Lvector_end], rsi
    mov [rsp - .Llength], rax
    dec rax
    shr rax, 30
    jnz .Lrefuse

    movzx eax, word ptr [rsp - .Lstatus + {stx_mode}]
    shr eax, 12
    cmp eax, 8                                  # S_IFREG
    je .Lfind_grant
    movabs r8, {output}
    xor r10d, r10d
    plurix_compare_key r8, {streams}
    je .Lbuffer
    inc r10d
    plurix_compare_key r8, ({streams}+16)
    jne .Lexecute

    # Append a record for stream r10 to the output buffer.
.Lbuffer:
    cmp dword ptr [rsp - .Lnumber], .LPWRITE
    je .Lrefuse
    plurix_lock
    mov rdi, [r9 + {end}]
    mov rax, [rsp - .Llength]
    lea r8, [rdi + rax + 8]
    cmp r8, [r9 + {limit}]
    ja .Lrefuse
    add rdi, r9
    mov [rdi], r10d
    mov [rdi + 4], eax
    add rdi, 8
    mov rdx, [rsp - .Lvector]
2:  mov rsi, [rdx]
    mov rcx, [rdx + 8]
    rep movsb
    add rdx, 16
    cmp rdx, [rsp - .Lvector_end]
    jb 2b
    plurix_restore_arguments
    jmp .Lcommit

    # The companion needs only the paths that contain "/exe".
.Lread_link:
    shl eax, 8
    mov al, [rdi]
    inc rdi
    cmp eax, 0x2f657865
    je .Lrefuse
    test al, al
    jnz .Lread_link
    jmp .Lexecute

    # The companion needs the call only if it could make the mapping of a file writable.
.Lunprotect:
    movabs rax, {has_protected_mapping}
    cmp qword ptr [rax], 0
    jne .Lrefuse
    jmp .Lexecute

    # See mailbox.rs.
.Lpost:
    cmp dword ptr [rip + .Lpid], 0
    je .Lrefuse
    plurix_await_recording
    plurix_find_owner
    movabs r9, {mailbox}
    xor eax, eax
    lock cmpxchg [r9], rdx
    jne .Lgive_up
    mov eax, [rip + .Lpid]
    mov [r9 + {mail_call}], rax
    mov eax, .LGETTID
    syscall
    mov [r9 + {mail_call} + 8], rax
    mov rax, [rsp - .Lnumber]
    mov [r9 + {mail_call} + 16], rax
    .irp offset, 0, 8, 16, 24, 32, 40
    mov rax, [rsp - .Lfile + \offset]
    mov [r9 + {mail_call} + 24 + \offset], rax
    .endr

    # A descriptor precedes each path, except in unlink, rename and link.
    mov rsi, [rsp - .Lsecond]
    mov rdx, [rsp - .Lfourth]
    cmp dword ptr [rsp - .Lnumber], .LUNLINK
    cmovbe rdx, rsi
    cmovbe rsi, [rsp - .Lfile]
    plurix_post_path {mail_paths}
    mov qword ptr [r9 + {mail_paths} + {mail_path_bytes}], 0
    .irp call, .LOPENAT, .LUNLINK, .LUNLINKAT
    cmp dword ptr [rsp - .Lnumber], \call
    je .Lawait_reply
    .endr
    mov rsi, rdx
    plurix_post_path ({mail_paths}+{mail_path_bytes})
.Lawait_reply:
    plurix_exchange {state_posted}
    cmp edx, {state_execute}
    je .Lexecute
    mov rax, [r9 + {mail_result}]
    mov [rsp - .Lresult], rax
    cmp edx, {state_return}
    je .Lleave_mailbox
    cmp edx, {state_proceed}
    jne .Lrefuse
    mov qword ptr [r9], 0
    xor r9d, r9d
    jmp .Lexecute

    # A copy to the file offset counts as a write of as many bytes as the kernel may copy.
.Lcopy:
    cmp qword ptr [rsp - .Lfourth], 0
    jne .Lrefuse
    mov eax, 0x7ffff000                         # MAX_RW_COUNT
    cmp rax, [rsp - .Lfifth]
    cmova rax, [rsp - .Lfifth]
    mov [rsp - .Llength], rax
    test rax, rax
    jz .Lrefuse

    # See the table of grants in the undo log.
.Lfind_grant:
    plurix_await_recording
    movabs rax, {hash}
    imul rax, [rsp - .Lstatus + {stx_ino}]
    shr rax, 64 - {hash_bits}
    imul eax, eax, {slot_bytes}
    movabs r8, {slots} - {slot_bytes}
    add r8, rax
    mov edx, {probes}
2:  sub edx, 1
    jc .Lrefuse
    add r8, {slot_bytes}
    plurix_compare_key r8, {key}
    jne 2b
    plurix_lock
    plurix_compare_key r9, {key}
    jne .Lrefuse
    test byte ptr [r9 + {flags}], {is_enabled}
    jz .Lrefuse
    rdtsc
    shl rdx, 32
    or rax, rdx
    movabs rdx, {grants}
    cmp rax, [rdx]
    jae .Lrefuse

    # A descriptor's next call probably has the same grant, and can then get the time at no cost.
    plurix_find_hint
    test byte ptr [r9 + {flags}], {is_timed}
    setnz al
    shl al, 6                                   # STATX_MTIME
    cmp al, [rdx]
    je 2f
    mov [rdx], al

    # Ask the companion to pin a descriptor that writes often.
2:  test byte ptr [r9 + {flags}], {may_pin}
    jz 2f
    dec qword ptr [r9 + {pin_countdown}]
    jnz 2f
    mov rdi, [rsp - .Ltarget]
    mov eax, .LPWRITEV
    syscall
    ud2

    # The job's own writes keep the size in the grant and the offset of a pinned descriptor at the
    # end of the file. A change of the size by another process separates that end from the offset.
2:  cmp qword ptr [rsp - .Lstatus + {stx_size}], .LUNKNOWN_SIZE
    jne 3f
    cmp qword ptr [r9 + {modified}], 0
    jne 2f
    mov rdi, [rsp - .Ltarget]
    mov esi, 0x541b                             # FIONREAD: the size minus the offset
    lea rdx, [rsp - .Lstart]
    mov eax, .LIOCTL
    syscall
    or eax, [rsp - .Lstart]
    jnz 2f
    mov r8, [r9 + {size}]
    mov [rsp - .Lstatus + {stx_size}], r8
    jmp .Lfind_range
2:  plurix_stat_as_hinted .Lrefuse

    # Check that no other process has changed the file. Another thread may have, before the lock.
3:  test byte ptr [r9 + {flags}], {is_untracked}
    jnz .Lcheck_call
    xor r8d, r8d
.Lcheck_version:
    mov rax, [rsp - .Lstatus + {stx_size}]
    cmp rax, [r9 + {size}]
    jne 2f
    cmp qword ptr [r9 + {modified}], 0
    je .Lcheck_call
    test byte ptr [rsp - .Lstatus + {stx_mask}], .LSTATX_MTIME
    jz 2f
    plurix_load_time
    cmp rax, [r9 + {modified}]
    je .Lcheck_call
2:  test r8, r8                                 # The next statx sets this register.
    jnz .Lrefuse
    mov r10d, .LSTATX_MTIME
    plurix_stat .Lrefuse
    jmp .Lcheck_version

.Lcheck_call:
    cmp qword ptr [rsp - .Llength], 0
    jne 2f
    test byte ptr [r9 + {flags}], {is_new}
    jz .Lrefuse
    jmp .Lbegin

    # Find the start of the write in r8. At the end of the file, O_APPEND makes no difference.
2:  test dword ptr [r9 + {flags}], {appends}
    jnz .Lappend
    mov r8, [rsp - .Lfourth]
    cmp dword ptr [rsp - .Lnumber], .LPWRITE
    je 2f
    plurix_find_offset
2:  cmp r8, [rsp - .Lstatus + {stx_size}]
    je .Lfind_range
    test byte ptr [r9 + {flags}], {may_seek}
    jz .Lrefuse
    jmp .Lcheck_flags
.Lappend:
    cmp dword ptr [rsp - .Lnumber], .LPWRITE
    je .Lrefuse
    cmp dword ptr [rsp - .Lnumber], .LCOPY_FILE_RANGE
    je .Lrefuse
    plurix_find_offset
    cmp r8, [rsp - .Lstatus + {stx_size}]
    je .Lfind_range
    mov r8, [rsp - .Lstatus + {stx_size}]
.Lcheck_flags:
    mov rdi, [rsp - .Ltarget]
    mov esi, 3                                  # F_GETFL
    mov eax, .LFCNTL
    syscall
    xor eax, [r9 + {flags}]
    test eax, {appends}
    jnz .Lrefuse

    # Find a range for the write from rax to r8.
.Lfind_range:
    mov rax, r8
    test rax, rax
    js .Lrefuse
    mov [rsp - .Lstart], rax
    add r8, [rsp - .Llength]
    mov edx, {ranges} - 16
3:  add edx, 16
    cmp edx, {slot_bytes}
    jae .Lrefuse
    cmp rax, [r9 + rdx]
    jb 3b
    cmp r8, [r9 + rdx + 8]
    ja 3b

    # The thread may be rewound after any of these stores, so each leaves a valid slot. A write
    # beyond the end also changes the bytes in between.
    mov rdx, [rsp - .Lstatus + {stx_size}]
    cmp rax, rdx
    cmova rax, rdx
    cmp rax, [r9 + {written}]
    jae 2f
    mov [r9 + {written}], rax
2:  cmp r8, [r9 + {written} + 8]
    jbe 2f
    mov [r9 + {written} + 8], r8
2:  cmp r8, rdx
    cmovb r8, rdx
    mov [r9 + {next_size}], r8

    # Another process may append first, so note the bytes by which this write can be found.
    test dword ptr [r9 + {flags}], {appends}
    jz .Lbegin
    mov qword ptr [r9 + {head_length}], 0
    mov [r9 + {head_offset}], rdx
    mov rax, [rsp - .Lvector]
    mov rsi, [rax]
    mov edx, {head_bytes}
    cmp rdx, [rax + 8]
    cmova rdx, [rax + 8]
    lea rdi, [r9 + {head}]
    mov ecx, edx
    rep movsb
    mov [r9 + {head_length}], rdx
.Lbegin:
    mov qword ptr [r9 + {usage}], {used}
    mov qword ptr [r9 + {modified}], 0
.Lexecute:
    plurix_restore_arguments
    mov [rsp - .Llock], r9
    mov r8, [rsp - .Lfifth]
    mov r9, [rsp - .Lsixth]
    mov rax, [rsp - .Lnumber]
    jmp .Lcall

.Lgive_up:
    xor r9d, r9d
.Lrefuse:
    plurix_restore_arguments
    mov rax, [rsp - .Lnumber]
    plurix_unlock
    jmp rcx

    .org plurix_handler + {done} - 8, 0xcc
.Lcommit:
    mov [r9 + {end}], r8
    jmp .Ldone
.Lcall:
    syscall
    .org plurix_handler + {done}, 0xcc
.Ldone:
    mov [rsp - .Lresult], rax
    mov r9, [rsp - .Llock]
    movabs r8, {grants}                         # The other shared memory precedes the grants.
    cmp r9, r8
    jae .Lupdate_grant
    movabs r8, {mailbox}
    cmp r9, r8
    jne .Lcheck_busy
    mov [r9 + {mail_result}], rax
    test rax, rax
    js 2f
    mov qword ptr [r9], {abandoned}             # The server would only confirm a success.
    xor r9d, r9d
    jmp .Lreturn
2:  plurix_exchange {state_failed}
    cmp edx, {state_return}
    jne .Lrefuse
.Lleave_mailbox:
    mov qword ptr [r9 + {mail_state}], {state_idle}

    # A checkpoint may be keeping an executable busy, which a stop ends.
.Lcheck_busy:
    cmp qword ptr [rsp - .Lresult], -26         # ETXTBSY
    je .Lrefuse
    jmp .Lreturn
.Lupdate_grant:
    cmp dword ptr [rsp - .Lnumber], .LCOPY_FILE_RANGE
    jne 2f
    mov r8, [rsp - .Lstart]                     # A copy ends with its source.
    add r8, rax
    test rax, rax
    cmovle r8, [rsp - .Lstatus + {stx_size}]
    cmp r8, [rsp - .Lstatus + {stx_size}]
    cmovb r8, [rsp - .Lstatus + {stx_size}]
    mov [r9 + {next_size}], r8
    test rax, rax
    js .Lstop
    jmp 3f
2:  cmp rax, [rsp - .Llength]
    jne .Lstop
    test rax, rax
    jz .Lreturn                                 # Only the recorder notes a status change time.
3:  mov r8, [r9 + {next_size}]
    mov [r9 + {size}], r8
    test byte ptr [r9 + {flags}], {is_timed}
    jz .Lreturn
    mov r10d, .LSTATX_MTIME
    plurix_stat .Lreturn
    plurix_load_time
    mov [r9 + {modified}], rax
.Lreturn:
    plurix_restore_arguments
    mov rax, [rsp - .Lresult]
    plurix_unlock
    add rcx, 2
    jmp rcx

    # The call has failed, and the companion may help. It moves the thread away from this call.
.Lstop:
    mov eax, .LPWRITEV
    syscall
    ud2

.org plurix_handler + {pins}, 0xcc
.Lpins:
    .org plurix_handler + {pid}, 0xff
.Lpid:
    .long 0
    .org plurix_handler + {bytes} - 2, 0xcc
.Lempty_path:
    .byte 0
.Lstate:
    .byte 0
.popsection
