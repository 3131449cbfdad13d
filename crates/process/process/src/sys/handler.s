# See handler.rs. r9 is the address of the lock that the thread holds, or zero.

.equ .LWRITE, 1
.equ .LLSEEK, 8
.equ .LPWRITE, 18
.equ .LWRITEV, 20
.equ .LSCHED_YIELD, 24
.equ .LGETPID, 39
.equ .LFCNTL, 72
.equ .LUNLINK, 87
.equ .LREADLINK, 89
.equ .LFCHMOD, 91
.equ .LOPENAT, 257
.equ .LUNLINKAT, 263
.equ .LUTIMENSAT, 280
.equ .LPWRITEV, 296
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
.equ .Lowner, {frame} - 64
.equ .Llength, {result} - 8
.equ .Lresult, {result}
.equ .Lvector, {result} + 8
.equ .Lvector_end, {result} + 16
.equ .Lname, {result} + 24
.equ .Lname_bytes, {result} + 32
.equ .Lstatus, {result} + 288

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

# Takes the lock at r8, and preserves r10. The process and the stack pointer identify the thread.
.macro plurix_lock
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

# Examines the path rsi in the directory rdi, and sets the zero flag if that succeeds. Unlike
# fstat, this neither flushes a file to an NFS server nor makes its timestamps finer.
.macro plurix_statx flags
    mov edx, \flags | 0x4000                    # AT_STATX_DONT_SYNC
    mov r10d, 0xb05                             # STATX_TYPE, NLINK, INO, SIZE and BTIME
    lea r8, [rsp - .Lstatus]
    mov eax, .LSTATX
    syscall
    test rax, rax
.endm

.macro plurix_stat descriptor=.Lfile, failure=.Lrefuse
    mov rdi, [rsp - \descriptor]
    lea rsi, [rip + .Lempty_path]
    plurix_statx 0x1000                         # AT_EMPTY_PATH
    jnz \failure
.endm

.macro plurix_find_offset
    mov rdi, [rsp - .Lfile]
    xor esi, esi
    mov edx, 1                                  # SEEK_CUR
    mov eax, .LLSEEK
    syscall
    mov r8, rax
.endm

# Sets r8 to the slot whose index is eax modulo their number.
.macro plurix_find_slot
    and eax, {slots} - 1
    imul eax, eax, {slot_bytes}
    movabs r8, {grants}
    add r8, rax
.endm

.macro plurix_check_expiry slot
    rdtsc
    shl rdx, 32
    or rax, rdx
    cmp rax, [\slot + {expiry}]
    jae .Lrefuse
.endm

# Sets r8 to the newest entry of the directory grant.
.macro plurix_find_newest
    mov r8, [r9 + {newest}]
    lea r8, [r9 + 8 * r8]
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
    cmp rax, offset .LREADLINK                  # This call needs no shared memory.
    je .Lsave
    cmp byte ptr [rip + .Lstate], 1
    jne .Lignore
.irp call, .LWRITE, .LPWRITE, .LWRITEV, .LFCHMOD, .LUNLINK, .LUNLINKAT
    cmp rax, offset \call
    je .Lsave
.endr
    cmp rax, offset .LOPENAT
    jne 2f
    test dl, 0x40                               # O_CREAT
    jnz .Lsave
2:  cmp rax, offset .LUTIMENSAT
    jne .Lignore
    test rsi, rsi
    jz .Lsave
.Lignore:
    jmp rcx
    .org plurix_process_handler + {saved} - 76, 0xcc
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
    .org plurix_process_handler + {saved}, 0x90
    xor r9d, r9d
    mov [rsp - .Llength], r9
.irp call, .LOPENAT, .LUNLINK, .LUNLINKAT
    cmp rax, offset \call
    je .Lchange_directory
.endr
    cmp rax, offset .LREADLINK
    je .Lread_link
    cmp rax, offset .LWRITE
    jne .Lidentify

    # Skip the identification if this extends the only file that the process can write.
    mov r10d, [rip + .Lpid]
    mov eax, r10d
    test eax, eax
    jz .Lidentify
    plurix_find_slot
    mov eax, [r8 + {only_file}]
    sub eax, 1
    jc .Lidentify
    plurix_find_slot
    shl rdi, 32
    or r10, rdi
    cmp r10, [r8 + {writer}]
    jne .Lidentify
    lea rax, [rdx - 1]
    shr rax, 30
    jnz .Lidentify
    mov [rsp - .Llength], rdx
    plurix_lock
    cmp r10, [r9 + {writer}]
    jne 3f
    cmp qword ptr [r9 + {append}], 0
    jne 3f
    test byte ptr [r9 + {calls}], {unidentified_max}
    jz 3f
    plurix_check_expiry r9
    plurix_find_offset
    cmp r8, [r9 + {size}]
    je .Lfind_range
3:  mov qword ptr [r9], 0
    xor r9d, r9d

.Lidentify:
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

    # See the directory grant of the undo log. The thread may be rewound after any store.
.Lchange_directory:
    movabs r8, {directory}
    plurix_check_expiry r8
    plurix_lock
    plurix_restore_arguments
    cmp dword ptr [rsp - .Lnumber], .LUNLINK
    jne 2f
    mov rsi, rdi
    mov edi, -100                               # AT_FDCWD
2:  plurix_statx 0x100                          # AT_SYMLINK_NOFOLLOW
    cmp dword ptr [rsp - .Lnumber], .LOPENAT
    je .Lcreate
    test rax, rax
    jnz .Lrefuse
    cmp dword ptr [rsp - .Lstatus + {stx_nlink}], 1
    jne .Lrefuse
    plurix_compare_key r9, {key}
    jne .Lrefuse
    plurix_check_expiry r9
    mov qword ptr [r9 + {key}], 0
    plurix_find_newest
    mov qword ptr [r8], {uncertain}
    jmp .Lexecute

    # Copy the path, and cut it at rdx, after its last slash.
.Lcreate:
    cmp rax, -2                                 # ENOENT
    jne .Lrefuse
    xor ecx, ecx
2:  mov edx, ecx
3:  cmp ecx, {path_bytes}
    jae .Lrefuse
    mov al, [rsi + rcx]
    mov [r9 + rcx + {path}], al
    inc ecx
    cmp al, 0x2f
    je 2b
    test al, al
    jnz 3b
    mov [r9 + rdx + {path}], al
    add rsi, rdx
    sub ecx, edx
    mov [rsp - .Lname], rsi
    mov [rsp - .Lname_bytes], rcx
    sub ecx, 2
    cmp ecx, {name_bytes} - 2
    ja .Lrefuse
    mov rcx, [r9 + {prefix}]
    lea rdi, [r9 + {prefix} + 8]
    xor eax, eax                                # An empty prefix leaves the flags unchanged.
    repe cmpsb
    jne .Lrefuse
    mov rdi, [rsp - .Lfile]
    lea rsi, [r9 + {path}]
    plurix_statx 0x1000                         # AT_EMPTY_PATH
    jnz .Lrefuse
    plurix_compare_key r9, {directory_key}
    jne .Lrefuse
    plurix_check_expiry r9

    # Close the newest entry unless it is free, and fill in the next.
    plurix_find_newest
    cmp qword ptr [r8], {uncertain}
    je .Lrefuse
    jb 2f
    cmp qword ptr [r9 + {newest}], {newest_max} - {entry_words}
    ja .Lrefuse
    mov qword ptr [r9 + {key}], 0
    mov rax, [r9 + {size}]
    mov [r8 + {entry_size}], rax
    add qword ptr [r9 + {newest}], {entry_words}
    plurix_find_newest
2:  mov qword ptr [r9 + {size}], 0
    mov qword ptr [r8 + {entry_id}], 0
    mov rsi, [rsp - .Lname]
    mov rcx, [rsp - .Lname_bytes]
    lea rdi, [r8 + {entry_name}]
    rep movsb
    inc qword ptr [r9 + {creations}]
    mov qword ptr [r8], {uncertain}
    jmp .Lexecute

    # The same steps as `Slot::admit`.
.Lfind_grant:
    movabs r8, {directory}
    plurix_compare_key r8, {key}
    je 4f
    mov eax, [rsp - .Lstatus + {stx_ino}]
    plurix_find_slot
4:  plurix_lock
    mov rax, [rsp - .Lstatus + {stx_size}]
    cmp rax, [r9 + {size}]
    je 2f
    plurix_stat                                 # Another thread may have written meanwhile.
    mov rax, [rsp - .Lstatus + {stx_size}]
    cmp rax, [r9 + {size}]
    jne .Lrefuse
2:  plurix_compare_key r9, {key}
    jne .Lrefuse
    plurix_check_expiry r9
    cmp dword ptr [rsp - .Lnumber], .LWRITEV
    jbe 2f
    cmp qword ptr [r9 + {is_new}], 0
    je .Lrefuse
    jmp .Lexecute

    # Find the start of the write in r8. At the end of the file, O_APPEND makes no difference.
2:  mov rdi, [rsp - .Lfile]
    mov r8, [r9 + {size}]
    cmp qword ptr [r9 + {append}], 0
    je 2f
    cmp edi, [r9 + {writer} + 4]
    jne 3f
    mov eax, [rsp - .Lowner]
    and eax, (1 << {pid_bits}) - 1
    cmp eax, [r9 + {writer}]
    je .Lfind_range
    jmp 3f
2:  mov r8, [rsp - .Lfourth]
    cmp dword ptr [rsp - .Lnumber], .LPWRITE
    je 2f
    plurix_find_offset
2:  cmp r8, [r9 + {size}]
    je .Lfind_range
3:  mov esi, 3                                  # F_GETFL
    mov eax, .LFCNTL
    syscall
    and eax, 0x400                              # O_APPEND
    cmp rax, [r9 + {append}]
    jne .Lrefuse

    # Find a range for the write from rax to r8.
.Lfind_range:
    mov rax, r8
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
    mov [rsp - .Lresult], rax
    test r9, r9
    jz .Lreturn
    cmp dword ptr [rsp - .Lnumber], .LOPENAT
    je .Lopened
.irp call, .LUNLINK, .LUNLINKAT
    cmp dword ptr [rsp - .Lnumber], \call
    je .Lunlinked
.endr
    cmp rax, [rsp - .Llength]
    jb .Lstop
.Lcheck_space:
    cmp rax, -28                                # ENOSPC
    je .Lstop
    cmp rax, -122                               # EDQUOT
    je .Lstop
.Lreturn:
    plurix_restore_arguments
    mov rax, [rsp - .Lresult]
    plurix_unlock
    add rcx, 2
    jmp rcx

    # The companion may be able to free space. It moves the thread away from this call.
.Lstop:
    mov eax, .LPWRITEV
    syscall
    ud2

.Lunlinked:
    test rax, rax
    jnz .Lcheck_space
.Lfree_entry:
    plurix_find_newest
    mov qword ptr [r8], 0
    jmp .Lcheck_space

.Lopened:
    test rax, rax
    js .Lfree_entry
    mov eax, [rsp - .Lowner]
    plurix_find_slot
    mov qword ptr [r8 + {only_file}], 0
    plurix_stat .Lresult, .Lreturn
    plurix_find_newest
.irp word, 0, 8
    mov rax, [rsp - .Lstatus + {stx_btime} + \word]
    mov [r8 + {entry_id} + 16 + \word], rax
.endr
    mov rax, [rsp - .Lstatus + {stx_dev}]
    mov [r8 + {entry_id} + 8], rax
    mov [r9 + {key} + 8], rax
    mov rax, [rsp - .Lstatus + {stx_ino}]
    mov [r8 + {entry_id}], rax
    mov qword ptr [r8], {created}
    mov [r9 + {key}], rax
    jmp .Lreturn

    .org plurix_process_handler + {pid}, 0xcc
.Lpid:
    .long 0
    .org plurix_process_handler + {bytes} - 2, 0xcc
.Lempty_path:
    .byte 0
.Lstate:
    .byte 0
.popsection
