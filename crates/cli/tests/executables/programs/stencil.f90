! Heat diffusion with OpenMP. It keeps its grid on the stack, and uses formatted, direct-access and
! scratch files.
program stencil
  implicit none
  integer, parameter :: n = 400, last_step = STEPS
  real(8) :: old(n, n), new(n, n), saved, total
  integer :: step, i, j, status

  open (10, file='history.txt', status='replace')
  open (11, file='centre.bin', access='direct', recl=8, status='replace')
  open (12, status='scratch', form='unformatted')
  old = 0
  old(:, 1) = 1
  new = old
  do step = 1, last_step
    !$omp parallel do private(i)
    do j = 2, n - 1
      do i = 2, n - 1
        new(i, j) = (old(i - 1, j) + old(i + 1, j) + old(i, j - 1) + old(i, j + 1)) / 4
      end do
    end do
    old = new
    if (mod(step, 20) == 0) then
      write (10, *) step, old(n / 2, 10)
      write (11, rec=mod(step, 7) + 1) old(n / 2, 5)
      write (12) old(n / 2, 3)
      flush (10)
      print *, step, sum(old)
    end if
  end do
  rewind (12)
  total = 0
  do
    read (12, iostat=status) saved
    if (status /= 0) exit
    total = total + saved
  end do
  print *, total
end program
