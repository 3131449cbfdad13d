# See handler.rs. r9 is the address of the lock that the thread holds, or zero.

.equ .LWRITE, 1
.equ .LLSEEK, 8
.equ .LPWRITE, 18
.equ .LWRITEV, 20
.equ .LSCHED_YIELD, 24
.equ .LFCNTL, 72
.equ .LFCHMOD, 91
.equ .LGETTID, 186
.equ .LUTIMENSAT, 280
.equ .LSTATX, 332

# The variables, as distances below the stack pointer.
.equ .Lnumber, {frame}
.equ .Lsite, {frame} - 8
.equ .Lfile, {frame} - 16
.equ .Lsecond, {frame} - 24
.equ .Lthird, {frame} - 32
.equ .Lfourth, {frame} - 40
.equ .Lfifth, {frame} - 48
.equ .Lsixth, {frame} - 56
.equ .Lvector, {frame} + 8
.equ .Lvector_end, {frame} + 16
.equ .Llength, {frame} + 24
.equ .Lstatus, {frame} + 280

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

# Locks the word at r8, and leaves the thread's id in rdx. Preserves r10.
.macro plurix_lock
    mov eax, .LGETTID
    syscall
    mov edx, eax
    mov edi, {lock_tries}
2:  xor eax, eax
    lock cmpxchg [r8], rdx
    je 3f
    dec edi
    jz .Lrefuse
    mov eax, .LSCHED_YIELD
    syscall
    jmp 2b
3:  mov r9, r8
.endm

# Unlike fstat, this neither flushes the file to an NFS server nor makes its timestamps finer.
.macro plurix_stat
    mov rdi, [rsp - .Lfile]
    lea rsi, [rip + .Lempty_path]
    mov edx, 0x5000                             # AT_EMPTY_PATH | AT_STATX_DONT_SYNC
    mov r10d, 0x301                             # STATX_TYPE | STATX_INO | STATX_SIZE
    lea r8, [rsp - .Lstatus]
    mov eax, .LSTATX
    syscall
    test rax, rax
    jnz .Lrefuse
.endm

# Sets the zero flag if the key at an address is that of the file.
.macro plurix_compare_key base, displacement
    mov rax, [rsp - .Lstatus + {stx_ino}]
    mov rcx, [rsp - .Lstatus + {stx_dev}]
    xor rax, [\base + \displacement]
    xor rcx, [\base + \displacement + 8]
    or rax, rcx
.endm

.pushsection .rodata
.globl plurix_process_handler
.hidden plurix_process_handler
plurix_process_handler:
    cmp byte ptr [rip + .Lstate], 1
    jne .Lignore
.irp call, .LWRITE, .LPWRITE, .LWRITEV, .LFCHMOD
    cmp rax, offset \call
    je .Lsave
.endr
    cmp rax, offset .LUTIMENSAT
    jne .Lignore
    test rsi, rsi
    jz .Lsave
.Lignore:
    jmp rcx
    .org plurix_process_handler + {saved} - 64, 0xcc
.Lsave:
    mov [rsp - .Lnumber], rax
    mov [rsp - .Lsite], rcx
    mov [rsp - .Lfile], rdi
    mov [rsp - .Lsecond], rsi
    mov [rsp - .Lthird], rdx
    mov [rsp - .Lfourth], r10
    mov [rsp - .Lfifth], r8
    mov [rsp - .Lsixth], r9
    .org plurix_process_handler + {saved}, 0x90
    xor r9d, r9d
    plurix_stat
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
    lea r8, [rdi + rax + 12]
    cmp r8, [r9 + {limit}]
    ja .Lrefuse
    add rdi, r9
    mov [rdi], edx
    mov [rdi + 4], r10d
    mov [rdi + 8], eax
    add rdi, 12
    mov rdx, [rsp - .Lvector]
2:  mov rsi, [rdx]
    mov rcx, [rdx + 8]
    rep movsb
    add rdx, 16
    cmp rdx, [rsp - .Lvector_end]
    jb 2b
    plurix_restore_arguments
    jmp .Lcommit

    # The same steps as `Slot::admit`.
.Lfind_grant:
    mov eax, [rsp - .Lstatus + {stx_ino}]
    and eax, {slots} - 1
    imul eax, eax, {slot_bytes}
    movabs r8, {grants}
    add r8, rax
    plurix_lock
    mov rax, [rsp - .Lstatus + {stx_size}]
    cmp rax, [r9 + {size}]
    je 2f
    plurix_stat                                 # Another thread may have written meanwhile.
    mov rax, [rsp - .Lstatus + {stx_size}]
    cmp rax, [r9 + {size}]
    jne .Lrefuse
2:  plurix_compare_key r9, {key}
    jne .Lrefuse
    rdtsc
    shl rdx, 32
    or rax, rdx
    cmp rax, [r9 + {expiry}]
    jae .Lrefuse
    cmp dword ptr [rsp - .Lnumber], .LWRITEV
    jbe 2f
    cmp qword ptr [r9 + {is_new}], 0
    je .Lrefuse
    jmp .Lexecute

    # Find the start of the write in r8. At the end of the file, O_APPEND makes no difference.
2:  mov rdi, [rsp - .Lfile]
    mov r8, [r9 + {size}]
    cmp qword ptr [r9 + {append}], 0
    jne 3f
    mov r8, [rsp - .Lfourth]
    cmp dword ptr [rsp - .Lnumber], .LPWRITE
    je 2f
    xor esi, esi
    mov edx, 1                                  # SEEK_CUR
    mov eax, .LLSEEK
    syscall
    mov r8, rax
2:  cmp r8, [r9 + {size}]
    je 4f
3:  mov esi, 3                                  # F_GETFL
    mov eax, .LFCNTL
    syscall
    and eax, 0x400                              # O_APPEND
    cmp rax, [r9 + {append}]
    jne .Lrefuse

    # Find a range for the write from rax to r8.
4:  mov rax, r8
    test rax, rax
    js .Lrefuse
    mov r8, [rsp - .Llength]
    add r8, rax
    mov edx, {ranges} - 24
3:  add edx, 24
    cmp edx, {slot_bytes}
    jae .Lrefuse
    cmp rax, [r9 + rdx]
    jb 3b
    cmp rax, [r9 + rdx + 8]
    ja 3b
    cmp r8, [r9 + rdx + 16]
    ja 3b

    # The thread may be rewound after any of these stores, so each leaves a valid slot.
    cmp rax, [r9 + {written}]
    jae 2f
    mov [r9 + {written}], rax
2:  cmp r8, [r9 + {written} + 8]
    jbe 2f
    mov [r9 + {written} + 8], r8
2:  cmp r8, [r9 + rdx + 8]
    jbe 2f
    mov [r9 + rdx + 8], r8
2:  inc qword ptr [r9 + {calls}]
    mov rax, [r9 + {size}]
    mov [r9 + {previous_size}], rax
    cmp qword ptr [r9 + {append}], 0
    je 4f
    mov rdx, [rsp - .Lvector]
3:  mov rsi, [rdx]
    mov rcx, [rdx + 8]
    add rdx, 16
    jrcxz 3b
    mov edx, {head_bytes}
    cmp rcx, rdx
    cmova rcx, rdx
    mov [r9 + {head}], rcx
    lea rdi, [r9 + {head} + 8]
    rep movsb
4:  cmp r8, rax
    jbe .Lexecute
    mov [r9 + {size}], r8

.Lexecute:
    plurix_restore_arguments
    mov rax, [rsp - .Lnumber]
    jmp .Lcall

.Lrefuse:
    plurix_restore_arguments
    mov rax, [rsp - .Lnumber]
    plurix_unlock
    jmp rcx

    .org plurix_process_handler + {done} - 8, 0xcc
.Lcommit:
    mov [r9 + {end}], r8
    jmp .Ldone
.Lcall:
    syscall
    .org plurix_process_handler + {done}, 0xcc
.Ldone:
    # The companion may be able to free space.
    cmp rax, -28                                # ENOSPC
    je .Lrefuse
    cmp rax, -122                               # EDQUOT
    je .Lrefuse
    plurix_unlock
    add rcx, 2
    jmp rcx

    .org plurix_process_handler + {bytes} - 2, 0xcc
.Lempty_path:
    .byte 0
.Lstate:
    .byte 0
.popsection
