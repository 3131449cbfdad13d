/* File I/O that is shared between worker processes and survives their replacement.
 *
 * The program's FILE pointers are handles with the same address in every process. Each process
 * lazily opens a real FILE for each handle. A table in shared memory records each file's path,
 * position and length, and is part of every checkpoint. After a rollback, files are truncated to
 * their checkpointed length and reopened at their checkpointed position. File descriptors are
 * reopened under the same numbers, which are high enough not to collide with others. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdio_ext.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { FILES = 1024, PATH = 440, CHUNK = 1024, DESCRIPTORS = 256 };

/* Returns whether shared memory is mapped. If so, stores the worker's index and the worker
 * count. */
int plurix_place(int *index, int *count);
void *__wrap_malloc(size_t bytes);
void *__wrap_realloc(void *block, size_t bytes);

/* Shared state of an open file. Any worker can use the file; the one that opened it is the
 * owner. */
struct noted {
  char path[PATH];
  char mode[16]; /* The fopen mode, if the file is a stream. */
  int descriptor; /* The descriptor, if the file was opened with open and `flags`. */
  int flags;
  long place; /* File position as of the latest release operation of any worker. */
  unsigned turn; /* Incremented whenever `place` changes. */
  unsigned opened; /* Incremented whenever the handle is reused. */
  long length; /* File length at the latest checkpoint. */
  int is_open;
  int owner;
  int is_shared; /* Workers other than the owner also write to the file. */
};

/* The table is in the job's control area (crates/frontends/jobs/src/layout.rs). */
static struct noted *const noted = (struct noted *)((1ul << 32) + (64 << 10));

/* Handles are all zeros. To stdio code that was inlined into the program, they look like streams
 * with empty buffers, so that code calls the wrappers below. */
static struct handle {
  char blank[sizeof(FILE)];
} handles[FILES];
/* Per-process state of each handle. */
static struct {
  FILE *file;
  unsigned opened;
  unsigned turn;
  int appends;
  int is_used; /* Used since this worker's latest release operation. */
} here[FILES];
/* Upper bound of the handles that have is_used set. */
static int used_end;

FILE *__wrap_stdin = (FILE *)&handles[0];
FILE *__wrap_stdout = (FILE *)&handles[1];
FILE *__wrap_stderr = (FILE *)&handles[2];

static size_t handle_of(FILE *file) { return (size_t)((char *)file - (char *)handles) / sizeof *handles; }

static int is_writing(const struct noted *note) {
  return note->descriptor ? (note->flags & O_ACCMODE) != O_RDONLY : note->mode[0] != 'r' || strchr(note->mode, '+');
}

/* Opens a stream that another process opened first. */
static FILE *open_again(int handle, int index) {
  struct noted *note = &noted[handle];
  int is_owner = note->owner == index, is_new = note->mode[0] != 'r';
  const char *mode = !is_new ? note->mode : note->mode[0] == 'a' || !is_owner ? "a" : "r+";
  FILE *file = fopen(note->path, mode);
  if (!file)
    return NULL;
  if (is_new && !is_owner)
    note->is_shared = 1;
  here[handle].file = file;
  here[handle].opened = note->opened;
  here[handle].turn = note->turn - 1;
  here[handle].appends = 0;
  return file;
}

/* Returns a placeholder for streams that are closed or cannot be opened in this process. */
static FILE *nothing(void) {
  static FILE *none;
  if (!none)
    none = fopen("/dev/null", "r");
  return none;
}

/* Translates a handle to this process's real FILE. */
static FILE *real(FILE *file) {
  size_t handle = handle_of(file);
  if (!file || handle >= FILES)
    return file;
  if (handle == 1 || handle == 2)
    return handle == 1 ? stdout : stderr;
  int index, count;
  int has_memory = plurix_place(&index, &count);
  if (handle == 0)
    here[0].file = stdin;
  if (!has_memory)
    return here[handle].file;
  const struct noted *note = &noted[handle];
  if (handle > 0 && (!here[handle].file || here[handle].opened != note->opened)) {
    if (here[handle].file)
      fclose(here[handle].file);
    here[handle].file = NULL;
    if (!note->is_open || !open_again((int)handle, index))
      return nothing();
  }
  FILE *own = here[handle].file;
  if (note->is_shared && !here[handle].appends) {
    fcntl(fileno(own), F_SETFL, O_WRONLY | O_APPEND);
    here[handle].appends = 1;
  }
  if (here[handle].turn != note->turn) {
    /* Another worker has moved the file position. */
    fseek(own, note->place, SEEK_SET);
    here[handle].turn = note->turn;
  }
  here[handle].is_used = 1;
  if (used_end <= (int)handle)
    used_end = (int)handle + 1;
  return own;
}

int reopen_descriptor(int descriptor);

int plurix_files_hold(void) { return used_end || __fpending(stdout) || __fpending(stderr); }

/* Called before a release operation: flushes this worker's streams and publishes their
 * positions. */
void plurix_files_flush(void) {
  fflush(stdout);
  fflush(stderr);
  for (int handle = 0; handle < used_end; handle++) {
    if (!here[handle].is_used)
      continue;
    here[handle].is_used = 0;
    if (!here[handle].file)
      continue;
    if (handle > 0)
      fflush(here[handle].file);
    long place = ftell(here[handle].file);
    if (place >= 0 && noted[handle].place != place) {
      noted[handle].place = place;
      here[handle].turn = ++noted[handle].turn;
    }
  }
  used_end = 0;
}

/* Returns the end of this worker's range of handles and stores its start. Handles are assigned in
 * ascending order. */
static int own_handles(int *first) {
  int index, count;
  if (!plurix_place(&index, &count))
    return *first = 0;
  int own = (FILES - 3) / count;
  *first = 3 + index * own;
  return *first + own;
}

/* Records positions and lengths for a checkpoint. All workers have flushed their streams by now. */
void plurix_files_save(void) {
  plurix_files_flush();
  int first, end = own_handles(&first);
  for (int handle = first; handle < end && noted[handle].opened; handle++) {
    struct noted *note = &noted[handle];
    struct stat found;
    if (!note->is_open)
      continue;
    if (note->descriptor) {
      long place = lseek(note->descriptor, 0, SEEK_CUR);
      if (note->place != place)
        note->place = place;
    }
    if (is_writing(note) && stat(note->path, &found) == 0 && note->length != found.st_size)
      note->length = found.st_size;
  }
}

/* Truncates files to their checkpointed lengths. Runs before any worker resumes. */
void plurix_files_restore(void) {
  int first, end = own_handles(&first);
  here[0].turn = noted[0].turn - 1;
  for (int handle = first; handle < end && noted[handle].opened; handle++) {
    struct noted *note = &noted[handle];
    if (!note->is_open)
      continue;
    if (is_writing(note) && truncate(note->path, note->length) != 0) {
      /* Devices cannot be truncated. */
    }
    if (note->descriptor)
      reopen_descriptor(note->descriptor);
  }
}

/* Records a newly opened file. Returns its handle, or 0 if the file cannot be tracked or shared
 * memory is not mapped yet. */
static int note_new(const char *name, const char *mode, int descriptor, int flags) {
  int index, count, first, end = own_handles(&first), handle = first;
  if (!plurix_place(&index, &count))
    return 0;
  while (handle < end && noted[handle].is_open)
    handle++;
  char *whole = realpath(name, NULL);
  const char *known = whole ? whole : name;
  int fits = handle < end && strlen(known) < PATH && strlen(mode) < sizeof noted->mode;
  if (fits) {
    struct noted *note = &noted[handle];
    strcpy(note->path, known);
    strcpy(note->mode, mode);
    note->descriptor = descriptor;
    note->flags = flags;
    note->place = note->length = 0;
    note->owner = index;
    note->is_shared = 0;
    note->is_open = 1;
    note->opened++;
  }
  free(whole);
  return fits ? handle : 0;
}

/* Copies a path to private memory, because the kernel cannot read protected pages. */
static const char *copy_name(char *to, const char *path) {
  size_t length = strnlen(path, PATH_MAX - 1);
  memcpy(to, path, length);
  to[length] = 0;
  return to;
}

static FILE *open_new(const char *path, const char *mode) {
  char name[PATH_MAX];
  FILE *file = fopen(copy_name(name, path), mode);
  int handle = file ? note_new(name, mode, 0, 0) : 0;
  if (!handle)
    return file;
  here[handle].opened = noted[handle].opened;
  here[handle].turn = noted[handle].turn;
  here[handle].file = file;
  here[handle].appends = 0;
  return (FILE *)&handles[handle];
}

FILE *__wrap_fopen(const char *path, const char *mode) { return open_new(path, mode); }

FILE *__wrap_freopen(const char *path, const char *mode, FILE *file) {
  return freopen(path, mode, real(file)) ? file : NULL;
}

int __wrap_fclose(FILE *file) {
  size_t handle = handle_of(file);
  FILE *own = real(file);
  if (handle < 3)
    return fflush(own);
  if (handle < FILES) {
    here[handle].file = NULL;
    noted[handle].is_open = 0;
  }
  return own == nothing() ? 0 : fclose(own);
}

/* Removes the entry of a descriptor that is being closed, or that was closed by a call that is not
 * intercepted, such as fclose after fdopen. */
static void forget_descriptor(int descriptor) {
  int first, end = own_handles(&first);
  for (int handle = first; handle < end && noted[handle].opened; handle++)
    if (noted[handle].is_open && noted[handle].descriptor == descriptor)
      noted[handle].is_open = 0;
}

static int open_descriptor(const char *path, int flags, mode_t mode) {
  char name[PATH_MAX];
  int index, count, file = open(copy_name(name, path), flags, mode);
  if (file < 0 || !plurix_place(&index, &count))
    return file;
  int high = fcntl(file, flags & O_CLOEXEC ? F_DUPFD_CLOEXEC : F_DUPFD, DESCRIPTORS);
  if (high < 0)
    return file;
  close(file);
  forget_descriptor(high);
  note_new(name, "", high, flags & ~(O_CREAT | O_EXCL | O_TRUNC));
  return high;
}

/* Reopens a descriptor that another process opened. Returns whether that succeeded. */
int reopen_descriptor(int descriptor) {
  int index, count;
  if (descriptor < DESCRIPTORS || !plurix_place(&index, &count))
    return 0;
  for (int handle = 3; handle < FILES; handle++) {
    struct noted *note = &noted[handle];
    if (!note->is_open || note->descriptor != descriptor)
      continue;
    /* Non-owners append, because they do not know the other processes' positions. */
    int file = open(note->path, note->flags | (note->owner != index && is_writing(note) ? O_APPEND : 0));
    if (file < 0)
      return 0;
    lseek(file, note->place, SEEK_SET);
    int is_there = dup2(file, descriptor) == descriptor;
    close(file);
    return is_there;
  }
  return 0;
}

#define WITH_MODE(call)                                                                                               \
  va_list arguments;                                                                                                  \
  va_start(arguments, flags);                                                                                         \
  mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(arguments, mode_t) : 0;                                      \
  va_end(arguments);                                                                                                  \
  return call

int __wrap_open(const char *path, int flags, ...) { WITH_MODE(open_descriptor(path, flags, mode)); }
int __wrap_creat(const char *path, mode_t mode) { return open_descriptor(path, O_WRONLY | O_CREAT | O_TRUNC, mode); }

int __wrap_close(int file) {
  if (file >= DESCRIPTORS)
    forget_descriptor(file);
  return close(file);
}

char *__wrap_realpath(const char *path, char *to) {
  char name[PATH_MAX], whole[PATH_MAX];
  if (!realpath(copy_name(name, path), whole))
    return NULL;
  size_t bytes = strlen(whole) + 1;
  char *result = to ? to : __wrap_malloc(bytes);
  return result ? memcpy(result, whole, bytes) : NULL;
}

char *__wrap_getcwd(char *to, size_t room) {
  char whole[PATH_MAX];
  if (!getcwd(whole, sizeof whole))
    return NULL;
  size_t bytes = strlen(whole) + 1;
  if (to && room < bytes) {
    errno = ERANGE;
    return NULL;
  }
  char *result = to ? to : __wrap_malloc(room > bytes ? room : bytes);
  return result ? memcpy(result, whole, bytes) : NULL;
}

int __wrap_clock_gettime(clockid_t clock, struct timespec *to) {
  struct timespec now;
  int failed = clock_gettime(clock, &now);
  if (!failed)
    *to = now;
  return failed;
}

/* Writes chunks small enough for the C library to copy into its buffer, because the kernel cannot
 * read protected pages. */
size_t __wrap_fwrite(const void *from, size_t size, size_t count, FILE *file) {
  FILE *own = real(file);
  size_t whole = size * count, done = 0;
  while (done < whole) {
    size_t part = whole - done < CHUNK ? whole - done : CHUNK;
    size_t written = fwrite((const char *)from + done, 1, part, own);
    done += written;
    if (written < part)
      break;
  }
  return size ? done / size : 0;
}

size_t __wrap_fread(void *to, size_t size, size_t count, FILE *file) {
  FILE *own = real(file);
  size_t whole = size * count, done = 0;
  while (done < whole) {
    size_t part = whole - done < CHUNK ? whole - done : CHUNK;
    size_t found = fread((char *)to + done, 1, part, own);
    done += found;
    if (found < part)
      break;
  }
  return size ? done / size : 0;
}

size_t __wrap___fread_chk(void *to, size_t room, size_t size, size_t count, FILE *file) {
  (void)room;
  return __wrap_fread(to, size, count, file);
}

#define WITH_ARGUMENTS(call)                                                                                          \
  va_list arguments;                                                                                                  \
  va_start(arguments, format);                                                                                        \
  int result = call;                                                                                                  \
  va_end(arguments);                                                                                                  \
  return result

int __wrap_fprintf(FILE *file, const char *format, ...) { WITH_ARGUMENTS(vfprintf(real(file), format, arguments)); }
int __wrap___fprintf_chk(FILE *file, int flag, const char *format, ...) {
  (void)flag;
  WITH_ARGUMENTS(vfprintf(real(file), format, arguments));
}
int __wrap_fscanf(FILE *file, const char *format, ...) { WITH_ARGUMENTS(vfscanf(real(file), format, arguments)); }
int __wrap___isoc99_fscanf(FILE *file, const char *format, ...) {
  WITH_ARGUMENTS(vfscanf(real(file), format, arguments));
}
int __wrap___isoc23_fscanf(FILE *file, const char *format, ...) {
  WITH_ARGUMENTS(vfscanf(real(file), format, arguments));
}
int __wrap_vfprintf(FILE *file, const char *format, va_list arguments) {
  return vfprintf(real(file), format, arguments);
}
int __wrap___vfprintf_chk(FILE *file, int flag, const char *format, va_list arguments) {
  (void)flag;
  return vfprintf(real(file), format, arguments);
}
int __wrap_vfscanf(FILE *file, const char *format, va_list arguments) {
  return vfscanf(real(file), format, arguments);
}

int __wrap_vasprintf(char **text, const char *format, va_list arguments) {
  va_list again;
  va_copy(again, arguments);
  int length = vsnprintf(NULL, 0, format, again);
  va_end(again);
  *text = length < 0 ? NULL : __wrap_malloc((size_t)length + 1);
  return *text ? vsnprintf(*text, (size_t)length + 1, format, arguments) : -1;
}
int __wrap_asprintf(char **text, const char *format, ...) { WITH_ARGUMENTS(__wrap_vasprintf(text, format, arguments)); }

char *__wrap_strndup(const char *text, size_t most) {
  size_t length = strnlen(text, most);
  char *copy = __wrap_malloc(length + 1);
  if (copy) {
    memcpy(copy, text, length);
    copy[length] = 0;
  }
  return copy;
}
char *__wrap_strdup(const char *text) { return __wrap_strndup(text, strlen(text)); }
char *__wrap___strdup(const char *text) { return __wrap_strdup(text); }

ssize_t __wrap_getdelim(char **line, size_t *room, int end, FILE *file) {
  FILE *own = real(file);
  size_t length = 0;
  for (int next; (next = getc(own)) != EOF;) {
    if (length + 2 > *room || !*line) {
      size_t more = *room < 60 ? 120 : *room * 2;
      char *longer = __wrap_realloc(*line, more);
      if (!longer)
        return -1;
      *line = longer;
      *room = more;
    }
    (*line)[length++] = (char)next;
    if (next == end)
      break;
  }
  if (length == 0)
    return -1;
  (*line)[length] = 0;
  return (ssize_t)length;
}
ssize_t __wrap_getline(char **line, size_t *room, FILE *file) { return __wrap_getdelim(line, room, '\n', file); }

#define ONE(type, name)                                                                                               \
  type __wrap_##name(FILE *file) { return name(real(file)); }
#define TWO(type, name, kind)                                                                                         \
  type __wrap_##name(kind value, FILE *file) { return name(value, real(file)); }

ONE(int, getw)
ONE(int, fgetc_unlocked)
ONE(int, feof_unlocked)
ONE(int, ferror_unlocked)
ONE(int, fileno_unlocked)
TWO(int, putw, int)
TWO(int, fputc_unlocked, int)
TWO(int, fputs_unlocked, const char *)
ONE(int, fgetc)
ONE(int, getc)
ONE(int, feof)
ONE(int, ferror)
ONE(int, fileno)
ONE(int, getc_unlocked)
ONE(long, ftell)
ONE(off_t, ftello)
TWO(int, fputc, int)
TWO(int, putc, int)
TWO(int, putc_unlocked, int)
TWO(int, ungetc, int)
TWO(int, fputs, const char *)

/* The inlined versions of getc_unlocked and putc_unlocked call these functions. */
int __wrap___uflow(FILE *file) { return getc(real(file)); }
int __wrap___overflow(FILE *file, int value) { return putc(value, real(file)); }
ssize_t __wrap___getdelim(char **line, size_t *room, int end, FILE *file) {
  return __wrap_getdelim(line, room, end, file);
}
size_t __wrap_fwrite_unlocked(const void *from, size_t size, size_t count, FILE *file) {
  return __wrap_fwrite(from, size, count, file);
}
size_t __wrap_fread_unlocked(void *to, size_t size, size_t count, FILE *file) {
  return __wrap_fread(to, size, count, file);
}
char *__wrap_fgets_unlocked(char *to, int room, FILE *file) { return fgets(to, room, real(file)); }
int __wrap_fflush_unlocked(FILE *file) { return fflush(real(file)); }
int __wrap_fgetpos(FILE *file, fpos_t *place) { return fgetpos(real(file), place); }
int __wrap_fsetpos(FILE *file, const fpos_t *place) { return fsetpos(real(file), place); }
int __wrap__IO_getc(FILE *file) { return getc(real(file)); }
int __wrap__IO_putc(int value, FILE *file) { return putc(value, real(file)); }
int __wrap_fflush(FILE *file) { return fflush(real(file)); }
void __wrap_clearerr(FILE *file) { clearerr(real(file)); }
void __wrap_rewind(FILE *file) { rewind(real(file)); }
void __wrap_flockfile(FILE *file) { flockfile(real(file)); }
void __wrap_funlockfile(FILE *file) { funlockfile(real(file)); }
char *__wrap_fgets(char *to, int room, FILE *file) { return fgets(to, room, real(file)); }
char *__wrap___fgets_chk(char *to, size_t size, int room, FILE *file) {
  (void)size;
  return fgets(to, room, real(file));
}
int __wrap_fseek(FILE *file, long offset, int from) { return fseek(real(file), offset, from); }
int __wrap_fseeko(FILE *file, off_t offset, int from) { return fseeko(real(file), offset, from); }

/* Buffering requests are ignored. The runtime captures output anyway, and a buffer in shared memory
 * may be inaccessible to the kernel. */
int __wrap_setvbuf(FILE *file, char *buffer, int mode, size_t size) {
  (void)file, (void)buffer, (void)mode, (void)size;
  return 0;
}
void __wrap_setbuf(FILE *file, char *buffer) { (void)file, (void)buffer; }
void __wrap_setlinebuf(FILE *file) { (void)file; }

/* Aliases for programs compiled with _FILE_OFFSET_BITS=64. Offsets already have 64 bits. */
#define ALSO_64(name) extern __typeof(__wrap_##name) __wrap_##name##64 __attribute__((alias("__wrap_" #name)))

ALSO_64(fopen);
ALSO_64(freopen);
ALSO_64(fseeko);
ALSO_64(ftello);
ALSO_64(fgetpos);
ALSO_64(fsetpos);
ALSO_64(open);
ALSO_64(creat);
